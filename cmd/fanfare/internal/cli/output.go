package cli

import (
	"bufio"
	"cmp"
	"errors"
	"io"

	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/term"
)

// display reports whether w is a terminal and whether output to w may use colors and
// redraw lines. Call display after the flags are parsed.
func (p *program) display(w io.Writer) term.Display {
	terminal := term.IsTerminal(w)
	d := term.Display{Terminal: terminal, Redraw: terminal && p.env["TERM"] != "dumb"}
	// Usage errors are printed before environment variables are copied to flags, so read
	// FANFARE_COLOR directly.
	switch cmp.Or(p.color, colorMode(p.env[envVarName("color")])) {
	case colorAlways:
		d.Colors = true
	case colorNever:
	default:
		d.Colors = d.Redraw && p.env["NO_COLOR"] == "" // https://no-color.org
	}
	return d
}

// progressBar returns a progress bar that draws on standard error. dataStream is the
// command's input or output. If dataStream is a terminal, the result is nil, because the
// bar would mix with typed or printed frames.
func (p *program) progressBar(dataStream any) *term.ProgressBar {
	if term.IsTerminal(dataStream) {
		return nil
	}
	return term.NewProgressBar(p.stderr, p.display(p.stderr))
}

// colorMode is the pflag.Value of --color. CLICOLOR_FORCE and similar variables are
// ignored: CI systems set them globally, which would change the output that scripts parse.
type colorMode string

const (
	colorAuto   colorMode = "auto"
	colorAlways colorMode = "always"
	colorNever  colorMode = "never"
)

func (m *colorMode) Set(value string) error {
	switch mode := colorMode(value); mode {
	case colorAuto, colorAlways, colorNever:
		*m = mode
		return nil
	default:
		return errors.New(`must be "auto", "always" or "never"`)
	}
}

func (m *colorMode) String() string { return string(*m) }

// Type returns the placeholder for the flag's value in the help text: "--color when".
func (m *colorMode) Type() string { return "when" }

// writeOutput calls write with a buffered standard output and flushes it.
func (p *program) writeOutput(write func(out io.Writer) error) error {
	out := bufio.NewWriter(p.stdout)
	if err := write(out); err != nil {
		return &outputError{err}
	}
	return flush(out)
}

func flush(out *bufio.Writer) error {
	if err := out.Flush(); err != nil {
		return &outputError{err}
	}
	return nil
}

// readResult is the result of one blocking read.
type readResult[T any] struct {
	message T
	err     error
}

// receiveAsync calls recv in a goroutine and sends the results on the returned channel.
// It closes the channel after the first error or once stopped is closed.
func receiveAsync[T any](recv func() (T, error), stopped <-chan struct{}) <-chan readResult[T] {
	c := make(chan readResult[T], 16)
	go func() {
		defer close(c)
		for {
			message, err := recv()
			select {
			case c <- readResult[T]{message, err}:
			case <-stopped:
				return
			}
			if err != nil {
				return
			}
		}
	}()
	return c
}

// outputError is a failed write to standard output.
type outputError struct{ err error }

func (e *outputError) Error() string { return "writing to standard output: " + e.err.Error() }
func (e *outputError) Unwrap() error { return e.err }
