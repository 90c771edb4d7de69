package weborigin

import (
	"testing"

	"github.com/stretchr/testify/assert"
)

// The expected values are those of JavaScript's new URL(origin).origin.
func TestNormalize(t *testing.T) {
	t.Parallel()
	for origin, want := range map[string]string{
		"https://app.example:443":        "https://app.example",
		"http://app.example:443":         "http://app.example:443",
		"HTTP://App.Example:080":         "http://app.example",
		"https://app.example:":           "https://app.example",
		"https://*.Bücher.example:443":   "https://*.xn--bcher-kva.example",
		"https://faß.example":            "https://xn--fa-hia.example",
		"http://r3---sn_x.example":       "http://r3---sn_x.example",
		"http://[0:0:0:0:0:0:0:1]:08080": "http://[::1]:8080",
	} {
		got, valid := Normalize(origin)
		assert.True(t, valid, origin)
		assert.Equal(t, want, got)
	}
}
