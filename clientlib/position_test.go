package clientlib

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestPosition_Text(t *testing.T) {
	for _, p := range []Position{{}, {7, 5}, {1<<63 - 1, 1<<63 - 1}} {
		got, err := ParsePosition(p.String())
		require.NoError(t, err)
		require.Equal(t, p, got)
	}
	for _, text := range []string{"", "-", "1", "1-", "-1", "1-2-3", "01-2", "1-02", "+1-2", " 1-2", "1-2 ", "1_0-2", "0x1-2", "9223372036854775808-1", "1-9223372036854775808"} {
		_, err := ParsePosition(text)
		require.Error(t, err, "%q", text)
	}
	text, err := json.Marshal(map[string]Position{"p": {7, 5}})
	require.NoError(t, err)
	require.Equal(t, `{"p":"7-5"}`, string(text))
}

func FuzzPosition(f *testing.F) {
	f.Add("7-5")
	f.Add("0-00")
	f.Fuzz(func(t *testing.T, text string) {
		if p, err := ParsePosition(text); err == nil && p.String() != text {
			t.Errorf("non-canonical %q parsed as %s", text, p)
		}
	})
}
