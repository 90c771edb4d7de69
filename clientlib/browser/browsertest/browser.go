// Package browsertest drives headless Chromium from tests. It uses the browser named by
// FANFARE_TEST_CHROMIUM, or finds one on PATH.
//
// Console output goes to the test log. Warnings, errors and exceptions fail the test
// unless [Page.Allow] permits them.
//
// Methods fail the test on error or after [testenv.Timeout], so call them only from the
// test's goroutine.
package browsertest

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"
)

// Browser is an isolated browser profile that belongs to one test.
type Browser struct {
	t testing.TB
	// newTab returns the context of a new tab and a function that closes it.
	newTab func() (context.Context, context.CancelFunc)
}

// Option changes how [Start] starts Chromium.
type Option func() []chromedp.ExecAllocatorOption

// IgnoreCertErrors is an [Option] that accepts self-signed certificates, such as
// httptest's.
func IgnoreCertErrors() []chromedp.ExecAllocatorOption {
	return []chromedp.ExecAllocatorOption{chromedp.IgnoreCertErrors}
}

// Start returns a browser with an empty profile, and closes it when the test ends. Under
// [Run], calls without options share one Chromium process.
func Start(t testing.TB, options ...Option) *Browser {
	t.Helper()
	if len(options) == 0 && shared.enabled() {
		profile, closeProfile, err := shared.profile()
		require.NoError(t, err)
		t.Cleanup(closeProfile)
		return newBrowser(t, profile)
	}
	ctx, shutdown, err := launch(options)
	require.NoError(t, err)
	t.Cleanup(func() {
		if err := shutdown(); err != nil {
			t.Logf("Chromium had to be killed: %v", err)
		}
	})
	return newBrowser(t, ctx)
}

func newBrowser(t testing.TB, ctx context.Context) *Browser {
	t.Helper()
	// chromedp ties the window's lifetime to the first context used, so set no deadline.
	require.NoError(t, chromedp.Do(ctx), "open window")
	return &Browser{t: t, newTab: func() (context.Context, context.CancelFunc) { return chromedp.NewContext(ctx) }}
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

// launch starts Chromium and returns its context and a function that shuts it down.
func launch(options []Option) (_ context.Context, shutdown func() error, _ error) {
	binary, err := findChromium()
	if err != nil {
		return nil, nil, err
	}
	settings := []chromedp.ExecAllocatorOption{
		chromedp.ExecPath(binary),
		chromedp.Headless, chromedp.NoSandbox, chromedp.DisableGPU, chromedp.NoFirstRun,
		chromedp.Flag("disable-background-networking", true),
		chromedp.Flag("disable-component-update", true),
		chromedp.Flag("disable-quic", true),
		chromedp.Flag("disable-sync", true),
		// /dev/shm is small in containers.
		chromedp.Flag("disable-dev-shm-usage", true),
		// Make screenshots reproducible.
		chromedp.Flag("force-color-profile", "srgb"),
		chromedp.Flag("hide-scrollbars", true),
		chromedp.WindowSize(1280, 800),
	}
	for _, option := range options {
		settings = append(settings, option()...)
	}
	allocator, free := chromedp.NewExecAllocator(context.Background(), settings...)
	ctx, _ := chromedp.NewContext(allocator, chromedp.WithErrorf(func(string, ...any) {}))
	if err := chromedp.Do(ctx); err != nil {
		free()
		return nil, nil, fmt.Errorf("starting %s: %w", binary, err)
	}
	return ctx, func() error {
		defer free()
		withTimeout, stop := context.WithTimeout(ctx, 10*time.Second)
		defer stop()
		if err := chromedp.Cancel(withTimeout); !errors.Is(err, context.Canceled) {
			return err
		}
		return nil
	}, nil
}

// Open opens a page in a new window and waits until it is loaded.
func (b *Browser) Open(url string) *Page {
	b.t.Helper()
	page := b.Blank()
	page.Navigate(url)
	return page
}

// Blank opens an empty page, so that a test can configure it before navigating.
func (b *Browser) Blank() *Page {
	b.t.Helper()
	return newPage(b)
}

// sharedChromium is the lazily started process that a package's tests share.
type sharedChromium struct {
	mu sync.Mutex // guards the fields below
	// running is true while Run runs the tests.
	running bool
	// newProfile opens an isolated profile. It is nil while Chromium is not running.
	newProfile func() (context.Context, context.CancelFunc)
	exited     <-chan struct{} // closed when Chromium exits
	shutdown   func() error
}

var shared sharedChromium

// Run runs a package's tests from TestMain with one shared Chromium process, which
// starts on first use. m is a *testing.M or a wrapper around one.
func Run(m interface{ Run() int }) int {
	shared.setRunning(true)
	code := m.Run()
	if err := shared.setRunning(false); err != nil {
		fmt.Fprintf(os.Stderr, "Chromium had to be killed: %v\n", err)
	}
	return code
}

func (s *sharedChromium) setRunning(running bool) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.running = running
	if running || s.newProfile == nil {
		return nil
	}
	s.newProfile = nil
	return s.shutdown()
}

func (s *sharedChromium) enabled() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.running
}

// profile opens an isolated profile, restarting Chromium if it has crashed.
func (s *sharedChromium) profile() (context.Context, context.CancelFunc, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.newProfile != nil {
		select {
		case <-s.exited:
			_ = s.shutdown() // release the crashed process's resources
			s.newProfile = nil
		default:
		}
	}
	if s.newProfile == nil {
		ctx, shutdown, err := launch(nil)
		if err != nil {
			return nil, nil, err
		}
		s.exited, s.shutdown = ctx.Done(), shutdown
		s.newProfile = func() (context.Context, context.CancelFunc) {
			return chromedp.NewContext(ctx, chromedp.WithNewBrowserContext())
		}
	}
	ctx, closeProfile := s.newProfile()
	return ctx, closeProfile, nil
}
