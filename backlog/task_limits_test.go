package backlog

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
)

func TestClaimUpdate_StoredError(t *testing.T) {
	almostFull := strings.Repeat("x", MaxTaskErrorBytes-1)
	for suffix, want := range map[string]string{"yz": "y", "é": "", "\x00": "", "\xff": ""} {
		update := ClaimUpdate{Error: almostFull + suffix}
		assert.Equal(t, almostFull+want, update.StoredError(), "suffix %q", suffix)
	}
}
