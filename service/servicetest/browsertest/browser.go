// Package browsertest drives headless Chromium from tests. It uses the browser named by
// FANFARE_TEST_CHROMIUM, or finds one on PATH.
//
// Console output goes to the test log. Warnings, errors and exceptions fail the test
// unless [Page.Allow] permits them.
//
// Methods fail the test on error or after [testenv.Timeout], so call them only from the
// test's goroutine.
//
// This package is not part of the supported Go API and may change in any release.
package browsertest

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/cdproto/cdp"
	"github.com/chromedp/cdproto/target"
	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"
)

// InsecureHost resolves to 127.0.0.1 in the browser. Unlike a page on localhost, a page that this
// host serves without TLS is not a secure context.
const InsecureHost = "insecure.test"

// Browser is an isolated browser profile that belongs to one test.
type Browser struct {
	t testing.TB
	// newTab returns the context of a new tab and a function that closes it.
	newTab func() (context.Context, context.CancelFunc)
}

// chromium is the process that all tests of a package share.
var chromium struct {
	once sync.Once
	ctx  context.Context
	err  error
	kill context.CancelFunc // nil until Chromium has started
}

// Run runs a package's tests and then stops Chromium. Call it from TestMain in every
// package that uses [Start]. m is a *testing.M or a wrapper around one.
func Run(m interface{ Run() int }) int {
	code := m.Run()
	if chromium.kill != nil {
		ctx, cancel := context.WithTimeout(chromium.ctx, 10*time.Second)
		defer cancel()
		_ = chromedp.Cancel(ctx) // try a graceful exit first
		chromium.kill()
	}
	return code
}

// Start returns a browser with an empty profile, which is discarded when the test ends.
// The first call launches Chromium.
func Start(t testing.TB) *Browser {
	t.Helper()
	chromium.once.Do(func() { chromium.ctx, chromium.kill, chromium.err = launch() })
	require.NoError(t, chromium.err)

	// Create the profile through the DevTools protocol, because
	// chromedp.WithNewBrowserContext would also open a window, which is expensive.
	ctx, conn := chromium.ctx, chromedp.FromContext(chromium.ctx).Browser
	profile, err := cdp.Call(ctx, conn, target.CreateBrowserContext, target.CreateBrowserContextParams{})
	require.NoError(t, err)
	id := profile.BrowserContextID
	t.Cleanup(func() {
		_, _ = cdp.Call(ctx, conn, target.DisposeBrowserContext, target.DisposeBrowserContextParams{BrowserContextID: id})
	})
	return &Browser{t: t, newTab: func() (context.Context, context.CancelFunc) {
		return chromedp.NewContext(ctx, chromedp.WithExistingBrowserContext(id))
	}}
}

func findChromium() (string, error) {
	names := []string{"chromium", "chromium-browser", "google-chrome", "/Applications/Google Chrome.app/Contents/MacOS/Google Chrome"}
	if name := os.Getenv("FANFARE_TEST_CHROMIUM"); name != "" {
		names = []string{name}
	}
	for _, name := range names {
		if path, err := exec.LookPath(name); err == nil {
			return path, nil
		}
	}
	return "", fmt.Errorf(`browser not found (tried %q); run "apt-get install chromium" or "brew install --cask google-chrome", or set FANFARE_TEST_CHROMIUM`, names)
}

// launch starts Chromium and returns its context and a function that kills it.
func launch() (context.Context, context.CancelFunc, error) {
	binary, err := findChromium()
	if err != nil {
		return nil, nil, err
	}
	settings := []chromedp.ExecAllocatorOption{
		chromedp.ExecPath(binary),
		chromedp.Headless, chromedp.NoSandbox, chromedp.DisableGPU, chromedp.NoFirstRun,
		chromedp.IgnoreCertErrors, // httptest's certificates are self-signed
		chromedp.Flag("host-resolver-rules", "MAP "+InsecureHost+" 127.0.0.1"),
		chromedp.Flag("no-proxy-server", true),
		// These features start extra renderer processes for every window.
		chromedp.Flag("disable-features", "WebUIOmniboxPopup,WebUIOmniboxAimPopup,WebUIOmniboxFullPopup,"+
			"PreloadTopChromeWebUI,InitialWebUI,WebUIReloadButton,SpareRendererForSitePerProcess"),
		chromedp.Flag("disable-extensions", true),
		chromedp.Flag("disable-component-extensions-with-background-pages", true),
		chromedp.Flag("disable-background-networking", true),
		chromedp.Flag("disable-component-update", true),
		chromedp.Flag("disable-quic", true),
		chromedp.Flag("disable-sync", true),
		// Animations are expensive without a GPU.
		chromedp.Flag("force-prefers-reduced-motion", true),
		// /dev/shm is small in containers.
		chromedp.Flag("disable-dev-shm-usage", true),
		// Make screenshots reproducible.
		chromedp.Flag("force-color-profile", "srgb"),
		chromedp.Flag("hide-scrollbars", true),
		chromedp.WindowSize(1280, 800),
	}
	allocator, kill := chromedp.NewExecAllocator(context.Background(), settings...)
	ctx, _ := chromedp.NewContext(allocator, chromedp.WithErrorf(func(string, ...any) {}))
	if err := chromedp.Do(ctx); err != nil {
		kill()
		return nil, nil, fmt.Errorf("starting %s: %w", binary, err)
	}
	return ctx, kill, nil
}

// openMu serializes opening windows. On a busy machine, opening several at once can stall
// Chromium after it has connected but before it sends a request. The server's read-header
// timeout then closes the connection.
var openMu sync.Mutex

// Open opens a page in a new window and waits until it is loaded.
func (b *Browser) Open(url string) *Page {
	b.t.Helper()
	openMu.Lock()
	defer openMu.Unlock()
	page := newPage(b)
	page.Navigate(url)
	return page
}

// OpenBlank opens an empty page, so that a test can configure it before navigating.
func (b *Browser) OpenBlank() *Page {
	b.t.Helper()
	openMu.Lock()
	defer openMu.Unlock()
	return newPage(b)
}
