package integration

import (
	"testing"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// form is the size of something in the short or in the long form of a test.
func form[T any](short, inLong T) T {
	if testenv.Long() {
		return inLong
	}
	return short
}

// alongside has a test that mostly waits run beside others that do, in its short
// form.
func alongside(t *testing.T) {
	t.Helper()
	if !testenv.Long() {
		t.Parallel()
	}
}
