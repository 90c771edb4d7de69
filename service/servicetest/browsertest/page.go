package browsertest

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/cdproto/browser"
	"github.com/chromedp/cdproto/cdp"
	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/input"
	"github.com/chromedp/cdproto/network"
	"github.com/chromedp/cdproto/page"
	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Page is a [Browser] window with a single tab.
type Page struct {
	t testing.TB
	// withTimeout returns the tab's context, limited to testenv.Timeout.
	withTimeout func() (context.Context, context.CancelFunc)
	console     *console
	close       func()
}

func newPage(b *Browser) *Page {
	b.t.Helper()
	tab, closeTab := b.newTab()
	require.NoError(b.t, chromedp.Do(tab), "open window")
	p := &Page{
		t: b.t,
		withTimeout: func() (context.Context, context.CancelFunc) {
			return context.WithTimeout(tab, testenv.Timeout)
		},
		console: watchConsole(b.t, tab),
	}
	closed := false
	p.close = func() {
		if closed {
			return
		}
		closed = true
		p.console.flush(p)
		closeTab()
		p.console.verify()
	}
	b.t.Cleanup(p.close)
	return p
}

// do runs chromedp actions in the page and fails the test on error.
func (p *Page) do(description string, actions ...chromedp.Action[chromedp.Void]) {
	p.t.Helper()
	ctx, cancel := p.withTimeout()
	defer cancel()
	require.NoError(p.t, chromedp.Do(ctx, actions...), description)
}

// Allow permits console warnings and errors that match a regular expression, including
// those already logged.
func (p *Page) Allow(pattern string) {
	p.t.Helper()
	p.console.allow(pattern)
}

// Navigate opens a URL and waits for the page to load.
func (p *Page) Navigate(url string) {
	p.t.Helper()
	p.do("opening "+url, chromedp.Navigate(url))
}

// Reload reloads the page and waits for it to load.
func (p *Page) Reload() {
	p.t.Helper()
	p.do("reloading", chromedp.Reload())
}

// Back navigates back without waiting, because a page restored from the back/forward
// cache fires no load event. Follow it with [Page.Wait].
func (p *Page) Back() {
	p.t.Helper()
	p.Run("history.back()")
}

// Close closes the window and fails the test if the page logged unexpected warnings or
// errors. It is called automatically when the test ends.
func (p *Page) Close() { p.close() }

// Run executes JavaScript in the page, awaiting the result if it is a promise.
func (p *Page) Run(script string) {
	p.t.Helper()
	p.do("running "+script, chromedp.Evaluate[chromedp.Void](script, chromedp.EvalAwaitPromise))
}

// Eval evaluates a JavaScript expression, awaits it, and decodes its JSON value into T.
func Eval[T any](p *Page, expression string) T {
	p.t.Helper()
	value, err := evaluate[T](p, expression)
	require.NoError(p.t, err, expression)
	return value
}

func evaluate[T any](p *Page, expression string) (T, error) {
	ctx, cancel := p.withTimeout()
	defer cancel()
	return chromedp.Run(ctx, chromedp.Evaluate[T](expression, chromedp.EvalAwaitPromise))
}

// Wait polls until a JavaScript expression is truthy. It works across reloads and in
// hidden pages. On timeout it reports the value of each expression in diagnostics.
func (p *Page) Wait(description, expression string, diagnostics ...string) {
	p.t.Helper()
	deadline := time.Now().Add(testenv.Timeout)
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	for {
		// Evaluation fails during navigation, so errors are retried.
		ok, err := evaluate[bool](p, "Boolean("+expression+")")
		if err == nil && ok {
			return
		}
		if time.Now().After(deadline) {
			message := fmt.Sprintf("waiting for %s: %s did not become true within %v", description, expression, testenv.Timeout)
			if err != nil {
				message += ": " + err.Error()
			}
			for _, expression := range diagnostics {
				value, err := evaluate[string](p, "JSON.stringify("+expression+") ?? 'undefined'")
				message += fmt.Sprintf("\n%s = %s", expression, value)
				if err != nil {
					message += err.Error()
				}
			}
			p.t.Fatal(message)
		}
		<-tick.C
	}
}

// Text waits for an element that matches a CSS selector and returns its visible text.
func (p *Page) Text(selector string) string {
	p.t.Helper()
	ctx, cancel := p.withTimeout()
	defer cancel()
	text, err := chromedp.Run(ctx, chromedp.Text(chromedp.CSS(selector)))
	require.NoError(p.t, err, "read %s", selector)
	return text
}

// Click waits for an element that matches a CSS selector to be visible, and clicks it.
func (p *Page) Click(selector string) {
	p.t.Helper()
	p.do("clicking "+selector, chromedp.Click(chromedp.CSS(selector)))
}

// Point is a place in the viewport, in CSS pixels.
type Point struct{ X, Y float64 }

// Center waits for an element that matches a CSS selector, scrolls it into view and returns its center.
func (p *Page) Center(selector string) Point {
	p.t.Helper()
	element := fmt.Sprintf("document.querySelector(%q)", selector)
	p.Wait(selector, element)
	p.Run(element + `.scrollIntoView({ block: "nearest" })`)
	return Eval[Point](p, `((r) => ({ X: r.x + r.width / 2, Y: r.y + r.height / 2 }))(`+element+`.getBoundingClientRect())`)
}

// ClickAt clicks whatever is at a point. The page sees the given time as that of the click.
func (p *Page) ClickAt(point Point, at time.Time) {
	p.t.Helper()
	p.do("clicking a point", chromedp.MouseClickXY(point.X, point.Y, func(params *input.DispatchMouseEventParams) {
		params.Timestamp = input.TimeSinceEpoch(float64(at.UnixMicro()) / 1e6)
	}))
}

// Type types into the first element that matches a CSS selector. "\r" is the Enter key.
func (p *Page) Type(selector, text string) {
	p.t.Helper()
	p.do("typing into "+selector, chromedp.SendKeys(chromedp.CSS(selector), text))
}

// Press sends keys, such as chromedp/kb.Tab, to the focused element.
func (p *Page) Press(keys string) {
	p.t.Helper()
	p.do("pressing a key", chromedp.KeyEvent(keys))
}

// SetViewport sets the viewport size in CSS pixels. If mobile is true, it emulates a
// phone.
func (p *Page) SetViewport(width, height int, mobile bool) {
	p.t.Helper()
	var options []chromedp.EmulateViewportOption
	if mobile {
		options = append(options, chromedp.EmulateMobile, chromedp.EmulateTouch)
	}
	p.do("setting the viewport", chromedp.EmulateViewport(int64(width), int64(height), options...))
}

// EmulateMedia sets a CSS media feature, such as "prefers-color-scheme" to "dark".
func (p *Page) EmulateMedia(feature, value string) {
	p.t.Helper()
	p.do("emulating "+feature, chromedp.Func(func(ctx context.Context, tab *chromedp.Target) error {
		_, err := cdp.Call(ctx, tab, emulation.SetEmulatedMedia, emulation.SetEmulatedMediaParams{
			Features: []*emulation.MediaFeature{{Name: feature, Value: value}},
		})
		return err
	}))
}

// Screenshot saves the viewport as a PNG file, creating its directory if necessary.
func (p *Page) Screenshot(path string) {
	p.t.Helper()
	ctx, cancel := p.withTimeout()
	defer cancel()
	image, err := chromedp.Run(ctx, chromedp.CaptureScreenshot())
	require.NoError(p.t, err)
	require.NoError(p.t, os.MkdirAll(filepath.Dir(path), 0o755))
	require.NoError(p.t, os.WriteFile(path, image, 0o644))
}

// Hide minimizes the window and waits for the page's visibility state to change.
func (p *Page) Hide() {
	p.t.Helper()
	p.setWindowState(browser.WindowStateMinimized)
	p.Wait("hiding the page", `document.visibilityState === "hidden"`)
}

// Show restores the window and waits for the page's visibility state to change.
func (p *Page) Show() {
	p.t.Helper()
	p.setWindowState(browser.WindowStateNormal)
	p.Wait("showing the page", `document.visibilityState === "visible"`)
}

func (p *Page) setWindowState(state browser.WindowState) {
	p.t.Helper()
	p.do("setting the window state to "+string(state), chromedp.Func(func(ctx context.Context, tab *chromedp.Target) error {
		window, err := cdp.Call(ctx, tab, browser.GetWindowForTarget, browser.GetWindowForTargetParams{})
		if err != nil {
			return err
		}
		_, err = cdp.Call(ctx, tab, browser.SetWindowBounds, browser.SetWindowBoundsParams{
			WindowID: window.WindowID,
			Bounds:   &browser.Bounds{WindowState: state},
		})
		return err
	}))
}

// Freeze hides and freezes the page, as browsers do with background tabs. No script can
// run until [Page.Thaw].
func (p *Page) Freeze() {
	p.t.Helper()
	p.Hide()
	p.setLifecycleState("frozen")
}

// Thaw resumes a frozen page. The page stays hidden.
func (p *Page) Thaw() {
	p.t.Helper()
	p.setLifecycleState("active")
}

func (p *Page) setLifecycleState(state string) {
	p.t.Helper()
	p.do("setting the lifecycle state to "+state, chromedp.Func(func(ctx context.Context, tab *chromedp.Target) error {
		_, err := cdp.Call(ctx, tab, page.SetWebLifecycleState, page.SetWebLifecycleStateParams{State: page.SetWebLifecycleStateState(state)})
		return err
	}))
}

// SetOffline emulates losing or regaining the network. It affects only new requests. To
// break an existing connection, the test must close it on the server.
func (p *Page) SetOffline(offline bool) {
	p.t.Helper()
	p.do("going offline or online", chromedp.Func(func(ctx context.Context, tab *chromedp.Target) error {
		if _, err := cdp.Call(ctx, tab, network.Enable, network.EnableParams{}); err != nil {
			return err
		}
		conditions := []*network.Conditions{}
		if offline {
			conditions = append(conditions, &network.Conditions{Offline: true, DownloadThroughput: -1, UploadThroughput: -1})
		}
		_, err := cdp.Call(ctx, tab, network.EmulateNetworkConditionsByRule, network.EmulateNetworkConditionsByRuleParams{
			MatchedNetworkConditions: conditions,
		})
		if err != nil {
			return err
		}
		_, err = cdp.Call(ctx, tab, network.OverrideNetworkState, network.OverrideNetworkStateParams{
			Offline: offline, DownloadThroughput: -1, UploadThroughput: -1,
		})
		return err
	}))
}

// console records a page's console output and fails the test on unexpected warnings and
// errors.
type console struct {
	t    testing.TB
	done chan struct{}

	mu       sync.Mutex
	allowed  []*regexp.Regexp // patterns passed to Page.Allow
	problems []string         // warnings and errors, checked when the page closes
	// flushed is closed when flushMarker has been read.
	flushed chan struct{}
}

// flushMarker is logged just before a page closes. Console messages arrive in order, so
// receiving the marker proves that all earlier output has been read.
const flushMarker = "browsertest: the page is closed"

func watchConsole(t testing.TB, tab context.Context) *console {
	c := &console{t: t, done: make(chan struct{}), flushed: make(chan struct{})}
	messages := chromedp.Console(tab)
	go func() {
		defer close(c.done)
		for message, err := range messages {
			if err != nil {
				return
			}
			c.record(message)
		}
	}()
	return c
}

func (c *console) record(message chromedp.ConsoleMessage) {
	if message.Text == flushMarker {
		close(c.flushed)
		return
	}
	line := message.String()
	if message.URL != "" {
		line += fmt.Sprintf(" (%s:%d)", message.URL, message.Line+1)
	}
	c.t.Log("console: " + line)
	switch message.Type {
	case chromedp.ConsoleWarning, chromedp.ConsoleError, chromedp.ConsoleException, "assert":
		c.mu.Lock()
		c.problems = append(c.problems, line)
		c.mu.Unlock()
	}
}

func (c *console) allow(pattern string) {
	c.t.Helper()
	compiled, err := regexp.Compile(pattern)
	require.NoError(c.t, err)
	c.mu.Lock()
	c.allowed = append(c.allowed, compiled)
	c.mu.Unlock()
}

// flush waits until all console output has been read.
func (c *console) flush(p *Page) {
	ctx, cancel := p.withTimeout()
	defer cancel()
	if err := chromedp.Do(ctx, chromedp.Evaluate[chromedp.Void]("console.debug('"+flushMarker+"')")); err != nil {
		// A page that is frozen or crashed cannot log the marker.
		c.t.Logf("console output may be incomplete: %v", err)
		return
	}
	select {
	case <-c.flushed:
	case <-time.After(testenv.Timeout):
		c.t.Error("timed out reading console output")
	}
}

// verify reports unexpected warnings and errors. Call it after closing the tab.
func (c *console) verify() {
	<-c.done
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, line := range c.problems {
		if !c.isAllowed(line) {
			c.t.Errorf("unexpected console message: %s", line)
		}
	}
}

func (c *console) isAllowed(line string) bool {
	for _, pattern := range c.allowed {
		if pattern.MatchString(line) {
			return true
		}
	}
	return false
}
