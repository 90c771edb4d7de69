package backlog

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
)

// StoredError truncates the message to MaxTaskErrorBytes without splitting a character. The
// prefix leaves room for one more byte, so the two-byte "é" is dropped. NUL and invalid
// UTF-8 are also dropped, because they are first replaced with the three-byte U+FFFD.
func TestClaimUpdate_StoredError(t *testing.T) {
	prefix := strings.Repeat("x", MaxTaskErrorBytes-1)
	for suffix, wantSuffix := range map[string]string{"yz": "y", "é": "", "\x00": "", "\xff": ""} {
		update := ClaimUpdate{Error: prefix + suffix}
		assert.Equal(t, prefix+wantSuffix, update.StoredError(), "suffix %q", suffix)
	}
}
