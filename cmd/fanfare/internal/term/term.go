// Package term formats command output for terminals: colors, tables, progress bars and
// escaping of untrusted text. Output to pipes and files is left unchanged.
package term

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strings"
	"unicode/utf8"

	"github.com/fatih/color"
	"golang.org/x/term"
)

// Display describes the capabilities of an output. The zero value is a pipe or file.
type Display struct {
	// Terminal enables escaping of control characters.
	Terminal bool
	// Redraw is true if the current line can be overwritten.
	Redraw bool
	// Colors enables ANSI styles.
	Colors bool
}

// Style is a set of ANSI text attributes. Nil is plain text.
type Style = *color.Color

// Styles for [Display.Paint].
var (
	Error   = newStyle(color.FgRed, color.Bold)
	Warning = newStyle(color.FgYellow)
	Bold    = newStyle(color.Bold)
	Dim     = newStyle(color.Faint)
	Success = newStyle(color.FgGreen)
)

func newStyle(attributes ...color.Attribute) Style {
	style := color.New(attributes...)
	// By default, the library enables color only if os.Stdout is a terminal. Force it on,
	// because Paint checks Display.Colors for each output.
	style.EnableColor()
	return style
}

// Paint applies style to text if colors are enabled.
func (d Display) Paint(style Style, text string) string {
	if !d.Colors || style == nil || text == "" {
		return text
	}
	return style.Sprint(text)
}

// IsTerminal reports whether v is an *os.File connected to a terminal.
func IsTerminal(v any) (ok bool) {
	withDescriptor(v, func(fd int) { ok = term.IsTerminal(fd) })
	return ok
}

// terminalWidth returns the number of columns of w, or 0 if it is unknown.
func terminalWidth(w io.Writer) (width int) {
	withDescriptor(w, func(fd int) { width, _, _ = term.GetSize(fd) })
	return width
}

// withDescriptor calls f with v's file descriptor if v is an open file. It avoids File.Fd,
// which may switch the file to blocking mode.
func withDescriptor(v any, f func(fd int)) {
	file, ok := v.(*os.File)
	if !ok {
		return
	}
	if conn, err := file.SyscallConn(); err == nil {
		_ = conn.Control(func(fd uintptr) { f(int(fd)) })
	}
}

// Escape replaces control characters with escapes such as \x1b if the output is a
// terminal. Names and payloads come from publishers, who could otherwise move the
// cursor, change terminal settings or forge output.
func (d Display) Escape(text string) string {
	if !d.Terminal {
		return text
	}
	return escapeControls(text, "")
}

// ForDiagnostics returns a Display that escapes control characters even if the output is not a
// terminal. Unlike data, redirected messages are still read on one, through tee or a CI log.
func (d Display) ForDiagnostics() Display {
	d.Terminal = true
	return d
}

// EscapePayload is like Escape but keeps newlines and tabs.
func (d Display) EscapePayload(payload []byte) []byte {
	if !d.Terminal {
		return payload
	}
	return []byte(escapeControls(string(payload), "\n\t"))
}

// JSONEncoder returns an encoder that writes one object per line. On a terminal it also
// escapes the control characters that JSON allows to appear unescaped. This does not change
// the decoded values.
func (d Display) JSONEncoder(w io.Writer) *json.Encoder {
	if d.Terminal {
		w = jsonEscaper{w}
	}
	encoder := json.NewEncoder(w)
	encoder.SetEscapeHTML(false)
	return encoder
}

// jsonEscaper escapes control characters in encoded JSON. Each Write must be a complete
// line.
type jsonEscaper struct{ w io.Writer }

func (e jsonEscaper) Write(line []byte) (int, error) {
	var out strings.Builder
	for _, r := range string(line) {
		if r != '\n' && isControl(r) {
			fmt.Fprintf(&out, `\u%04x`, r)
		} else {
			out.WriteRune(r)
		}
	}
	if _, err := io.WriteString(e.w, out.String()); err != nil {
		return 0, err
	}
	return len(line), nil
}

// escapeControls escapes control characters, except those in keep. It also escapes
// invalid UTF-8, which some terminals interpret as control codes.
func escapeControls(text, keep string) string {
	var out strings.Builder
	for i, size := 0, 0; i < len(text); i += size {
		var r rune
		r, size = utf8.DecodeRuneInString(text[i:])
		switch {
		case r == utf8.RuneError && size == 1:
			fmt.Fprintf(&out, `\x%02x`, text[i])
		case !isControl(r) || strings.ContainsRune(keep, r):
			out.WriteRune(r)
		case r == '\n':
			out.WriteString(`\n`)
		case r == '\r':
			out.WriteString(`\r`)
		case r == '\t':
			out.WriteString(`\t`)
		case r < utf8.RuneSelf:
			fmt.Fprintf(&out, `\x%02x`, r)
		default:
			fmt.Fprintf(&out, `\u%04x`, r)
		}
	}
	return out.String()
}

// isControl reports whether r is a control character (Unicode's C0 and C1 ranges, and DEL)
// or a bidirectional formatting character, which can reorder the displayed text.
func isControl(r rune) bool {
	switch {
	case r < 0x20, r >= 0x7f && r <= 0x9f:
		return true
	case r == '\u061c', r == '\u200e', r == '\u200f':
		return true
	case r >= '\u202a' && r <= '\u202e', r >= '\u2066' && r <= '\u2069':
		return true
	}
	return false
}
