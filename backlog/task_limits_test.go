package backlog

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
)

// Only one byte of each suffix fits within the limit, and characters must not be split.
// NUL and invalid bytes become the three-byte U+FFFD, so they are dropped like "é".
func TestClaimUpdate_StoredError(t *testing.T) {
	prefix := strings.Repeat("x", MaxTaskErrorBytes-1)
	for suffix, wantSuffix := range map[string]string{"yz": "y", "é": "", "\x00": "", "\xff": ""} {
		update := ClaimUpdate{Error: prefix + suffix}
		assert.Equal(t, prefix+wantSuffix, update.StoredError(), "suffix %q", suffix)
	}
}
