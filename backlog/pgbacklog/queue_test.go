package pgbacklog

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/fanfare-io/fanfare/backlog"
)

// Headers are sent as JSON, whose escapes must not multiply the size that the limits count.
func TestNewItem_CountsEscapedHeaders(t *testing.T) {
	for _, char := range []string{"\x01", "<", `"`, "\n", "\u2028"} {
		it := newItem(backlog.Publication{Headers: map[string]string{"h": strings.Repeat(char, 1000)}}, nil)
		assert.LessOrEqual(t, int64(len(*it.headers)), 2*it.Bytes+10, "%q", char)
	}
	assert.Error(t, backlog.ValidateHeaders(map[string]string{"h": strings.Repeat("\x01", backlog.MaxHeaderBytes/6+1)}))
}
