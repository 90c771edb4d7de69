package backlog

import (
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestShellQuote(t *testing.T) {
	t.Parallel()
	for _, text := range []string{"", "chat/messages", "app$live", "a$(echo x)", "`echo x`", "it's", "two  spaces", `a\n"!`, "~", "*", "{a,b}", "é", "tab\t1'\\\n\u202e"} {
		out, err := exec.Command("bash", "-c", "printf '[%s]' "+ShellQuote(text)).Output()
		require.NoError(t, err)
		require.Equal(t, "["+text+"]", string(out))
	}
}
