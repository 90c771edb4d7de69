package term

import (
	"context"
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/rivo/uniseg"
	"github.com/schollz/progressbar/v3"
)

const (
	// ProgressDelay is how long an operation runs before its bar appears.
	ProgressDelay = 500 * time.Millisecond
	// redrawInterval is the time between redraws. The bar is redrawn even without
	// progress, so that the displayed rate falls during a stall.
	redrawInterval = 100 * time.Millisecond
	barWidth       = 30
	// minBarColumns is the narrowest terminal on which the bar and its labels fit.
	minBarColumns = 60
)

// ProgressBar draws progress on the last line of a terminal. Other output to that
// terminal must go through Wrap. It is safe for concurrent use, and a nil ProgressBar
// does nothing.
type ProgressBar struct {
	terminal io.Writer
	width    func() int

	mu        sync.Mutex               // guards the fields below; also held while writing to the terminal
	bar       *progressbar.ProgressBar // nil before Start and after Stop
	startedAt time.Time
	total     int64 // 0 if unknown
	done      int64 // units completed
	reported  int64 // units already added to bar
	drawn     bool
	midLine   bool // the last write did not end with a newline
}

// NewProgressBar returns a bar that draws on w, or nil if d cannot redraw a line.
func NewProgressBar(w io.Writer, d Display) *ProgressBar {
	if !d.Redraw {
		return nil
	}
	return &ProgressBar{terminal: w, width: func() int { return terminalWidth(w) }}
}

// Unit is the quantity that a ProgressBar counts.
type Unit string

// Units for [ProgressBar.Start].
const (
	Bytes  Unit = ""
	Lines  Unit = "lines"
	Frames Unit = "frames"
	Tasks  Unit = "tasks"
)

// Start resets the bar for an operation of the given size. Zero means unknown.
func (p *ProgressBar) Start(total int64, u Unit) {
	if p == nil {
		return
	}
	options := []progressbar.Option{
		progressbar.OptionSetWriter(p.terminal),
		progressbar.OptionUseANSICodes(true),
		progressbar.OptionSetTheme(progressbar.ThemeASCII),
		progressbar.OptionSetWidth(barWidth),
		progressbar.OptionShowCount(),
		// Disable the spinner's timer. Otherwise the library starts a goroutine, and Stop has
		// no way to wait for that goroutine to exit.
		progressbar.OptionSetSpinnerChangeInterval(0),
	}
	if u == Bytes {
		options = append(options, progressbar.OptionShowBytes(true))
	} else {
		options = append(options, progressbar.OptionShowIts(), progressbar.OptionSetItsString(string(u)))
	}
	limit := total
	if total <= 0 {
		limit = -1 // the library's value for an unknown total
		options = append(options, progressbar.OptionShowTotalBytes(false), progressbar.OptionSetDescription(string(u)))
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.eraseLocked()
	p.bar = progressbar.NewOptions64(limit, options...)
	p.bar.StartWithoutRender()
	p.startedAt = time.Now()
	p.total = max(total, 0)
	p.done = 0
	p.reported = 0
}

// Set records the number of units completed since Start. Progress never decreases.
func (p *ProgressBar) Set(done int64) {
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.done = max(p.done, done)
	if p.total > 0 {
		// The library stops updating the bar once progress reaches the total. The operation may
		// continue past that point, for example if an input file grows while it is read, so
		// keep the count below the total.
		p.done = min(p.done, p.total-1)
	}
}

// Stop removes the bar until the next Start.
func (p *ProgressBar) Stop() {
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.eraseLocked()
	p.bar = nil
}

// Run redraws the bar while fn runs, then removes the bar and returns fn's error.
func (p *ProgressBar) Run(ctx context.Context, fn func() error) error {
	if p == nil {
		return fn()
	}
	ctx, stop := context.WithCancel(ctx)
	var wg sync.WaitGroup
	wg.Go(func() { p.redrawLoop(ctx) })
	err := fn()
	stop()
	wg.Wait()
	p.Stop()
	return err
}

func (p *ProgressBar) redrawLoop(ctx context.Context) {
	ticker := time.NewTicker(redrawInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
			p.mu.Lock()
			p.drawLocked()
			p.mu.Unlock()
		case <-ctx.Done():
			return
		}
	}
}

// drawLocked draws the bar. It ignores write errors, because progress output is optional.
func (p *ProgressBar) drawLocked() {
	if p.bar == nil || p.midLine || time.Since(p.startedAt) < ProgressDelay {
		return
	}
	if width := p.width(); width > 0 && width < minBarColumns {
		p.eraseLocked()
		return
	}
	_ = p.bar.Add64(p.done - p.reported)
	p.reported = p.done
	p.drawn = true
}

func (p *ProgressBar) eraseLocked() {
	if p.drawn {
		_ = p.bar.Clear()
		p.drawn = false
	}
}

// Wrap returns a writer that erases the bar before each write to w and redraws it
// afterward. It returns w itself if w is not a terminal.
func (p *ProgressBar) Wrap(w io.Writer) io.Writer {
	if p == nil || !IsTerminal(w) {
		return w
	}
	return &wrappedWriter{p, w}
}

type wrappedWriter struct {
	progress *ProgressBar
	w        io.Writer
}

func (ww *wrappedWriter) Write(text []byte) (int, error) {
	p := ww.progress
	p.mu.Lock()
	defer p.mu.Unlock()
	wasDrawn := p.drawn
	p.eraseLocked()
	n, err := ww.w.Write(text)
	if n > 0 {
		p.midLine = text[n-1] != '\n'
	}
	if wasDrawn {
		p.drawLocked()
	}
	return n, err
}

// StatusLine shows a transient message on the last line of a terminal. It does nothing
// if Display cannot redraw a line.
type StatusLine struct {
	Out     io.Writer
	Display Display
	drawn   bool
}

// Show replaces the current message.
func (l *StatusLine) Show(text string) {
	if !l.Display.Redraw {
		return
	}
	l.Clear()
	// Truncate the text so that it does not wrap, because Clear erases only one row.
	if width := terminalWidth(l.Out); width > 0 {
		text = truncate(text, width-1)
	}
	fmt.Fprint(l.Out, l.Display.Paint(Dim, text))
	l.drawn = true
}

// Clear removes the current message.
func (l *StatusLine) Clear() {
	if l.drawn {
		fmt.Fprint(l.Out, "\r\x1b[K") // move to the start of the line and erase it
		l.drawn = false
	}
}

// truncate returns the longest prefix of text that fits in the given number of terminal
// columns. Some characters, such as CJK characters and emoji, occupy two columns.
func truncate(text string, columns int) string {
	for characters := uniseg.NewGraphemes(text); characters.Next(); {
		columns -= characters.Width()
		if columns < 0 {
			start, _ := characters.Positions()
			return text[:start]
		}
	}
	return text
}
