package backlog

import (
	"math"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestParsePosition(t *testing.T) {
	for _, p := range []Position{{}, {0, 1}, {1, 0}, {41, 7}, {MaxPositionValue, MaxPositionValue}, {1 << 53, 1<<53 + 1}} {
		got, err := ParsePosition(p.String())
		require.NoError(t, err)
		require.Equal(t, p, got)
	}
}

func TestParsePosition_RejectsMalformed(t *testing.T) {
	for _, s := range []string{
		"", "-", "1", "1-", "-1", "--", "1-2-3", "1--2", "-1-2", "+1-2", "1-+2", "01-2", "1-02", "00-0",
		" 1-2", "1-2 ", "1 -2", "1- 2", "1-2\n", "1-\x00", "1_0-2", "1e3-2", "0x10-2", "1,2", "1.0-2", "a-b", "NaN-1",
		"1\u20102", "\uff11-2", "9223372036854775808-1", "1-9223372036854775808", "18446744073709551616-1",
		"1-99999999999999999999", strings.Repeat("1", 10<<10) + "-1",
	} {
		_, err := ParsePosition(s)
		require.Error(t, err, "%q", s)
		require.Less(t, len(err.Error()), 300, "the error message must truncate long input")
	}
}

// Every accepted input must round-trip through String.
func FuzzParsePosition(f *testing.F) {
	for _, s := range []string{"0-0", "41-7", "9223372036854775807-1", "01-2", "1-", "-1-2", "1-2-3"} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		p, err := ParsePosition(s)
		if err != nil {
			require.Zero(t, p)
			return
		}
		if p.String() != s || p.Epoch > math.MaxInt64 || p.Sequence > math.MaxInt64 {
			t.Errorf("ParsePosition(%q) = %s", s, p)
		}
	})
}
