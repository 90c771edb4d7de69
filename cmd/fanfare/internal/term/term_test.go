package term

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestDisplay_Escape(t *testing.T) {
	const text = "é\n\t\x1b]0;title\x07\u009b31m\r\x7f\u202e\xff"
	const escaped = `\x1b]0;title\x07\u009b31m\r\x7f\u202e\xff`
	terminal, pipe := Display{Terminal: true}, Display{}
	require.Equal(t, `é\n\t`+escaped, terminal.Escape(text))
	require.Equal(t, "é\n\t"+escaped, string(terminal.EscapePayload([]byte(text))))
	require.Equal(t, text, pipe.Escape(text))
	require.Equal(t, text, string(pipe.EscapePayload([]byte(text))))
}

func TestDisplay_JSONEncoderPreservesValues(t *testing.T) {
	const text = "<&>注\x1b\u009b\x7f\u202e"
	var terminal, pipe strings.Builder
	require.NoError(t, Display{Terminal: true}.JSONEncoder(&terminal).Encode(text))
	require.NoError(t, Display{}.JSONEncoder(&pipe).Encode(text))
	require.Equal(t, `"<&>注\u001b\u009b\u007f\u202e"`+"\n", terminal.String())
	require.Contains(t, pipe.String(), "\u202e")
	require.JSONEq(t, pipe.String(), terminal.String())
}

func TestIsTerminal_FalseForNonTerminals(t *testing.T) {
	file, err := os.Open(os.DevNull)
	require.NoError(t, err)
	require.False(t, IsTerminal(file))
	require.Zero(t, terminalWidth(file))
	stopWatching := WatchPipe(file, func() { t.Error("onClose called for a file that is not a pipe") })
	stopWatching()
	require.NoError(t, file.Close())
	require.False(t, IsTerminal(file))
	require.False(t, IsTerminal(io.Discard))
}

func TestTable_Alignment(t *testing.T) {
	for display, want := range map[Display]string{
		{}:               "NAME  COUNT\n注文  1\né     12\n",
		{Terminal: true}: "NAME  COUNT\n注文      1\né        12\n",
		{Colors: true}:   "\x1b[1mNAME\x1b[22m  \x1b[1mCOUNT\x1b[22m\n注文      1\né        \x1b[32m12\x1b[0m\n",
	} {
		var out strings.Builder
		table := NewTable(&out, display, Column{Title: "NAME"}, Column{Title: "COUNT", Numeric: true})
		table.Row(Cell{Text: "注文"}, Cell{Text: "1"})
		table.Row(Cell{Text: "é"}, Cell{Text: "12", Style: Success})
		require.NoError(t, table.Flush())
		require.NoError(t, table.Flush()) // must not repeat the header
		require.Equal(t, want, out.String())
	}
}

func TestProgressBar_Draw(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		width := 80
		bar := &ProgressBar{terminal: &out, width: func() int { return width }}
		draw := func() string {
			out.Reset()
			bar.drawLocked()
			return out.String()
		}
		bar.Start(100, Frames)
		bar.Set(40)
		require.Empty(t, draw(), "the bar must not be drawn before ProgressDelay")
		time.Sleep(ProgressDelay)
		require.Contains(t, draw(), "(40/100,")

		wrapped := &wrappedWriter{bar, &out}
		fmt.Fprint(wrapped, "partial")
		require.Empty(t, draw(), "the bar must not be drawn in the middle of a line")
		fmt.Fprintln(wrapped)
		bar.Set(20)
		require.Contains(t, draw(), "(40/100,", "progress must not decrease")
		bar.Set(1000)
		require.Contains(t, draw(), "(99/100,", "progress must stay below the total")

		bar.Start(50, Frames)
		bar.Set(10)
		time.Sleep(ProgressDelay)
		width = minBarColumns - 1
		require.Empty(t, draw(), "the bar must not be drawn on a narrow terminal")
		width = minBarColumns
		require.Contains(t, draw(), "(10/50,")

		require.ErrorIs(t, bar.Run(t.Context(), func() error { return io.EOF }), io.EOF)
		require.Empty(t, draw(), "the bar must not be drawn after Run")
		require.Equal(t, io.Discard, bar.Wrap(io.Discard))
	})
}

func TestTruncate_CountsTerminalColumns(t *testing.T) {
	require.Equal(t, "abc", truncate("abc", 3))
	require.Equal(t, "ab", truncate("abc", 2))
	require.Equal(t, "注文", truncate("注文一覧", 5))
}
