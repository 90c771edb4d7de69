package service

import (
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
)

func TestListStreams_InvalidPageToken(t *testing.T) {
	t.Parallel()
	token := encodePageToken("c", backlog.StreamName{Channel: "c", Scope: "s"})
	_, err := parsePageToken("c", token)
	assert.NoError(t, err)
	for name, test := range map[string]struct{ channel, token string }{
		"different channel": {"d", token},
		"garbage":           {"c", "%%%"},
		"truncated":         {"c", token[:len(token)-4]},
		"not UTF-8":         {"c", grpcsend.InvalidText},
		"another version":   {"c", "Mg"}, // "2" in base64
	} {
		t.Run(name, func(t *testing.T) {
			_, err := parsePageToken(test.channel, test.token)
			requireInvalidField(t, toRPCError(err), "page_token")
		})
	}
}
