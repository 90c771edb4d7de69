//go:build e2e

package browsertest_test

import (
	"fmt"
	"image/png"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
)

func TestMain(m *testing.M) {
	goleak.VerifyTestMain(runFunc(func() int { return browsertest.Run(m) }))
}

// runFunc gives a function a Run method, so that it can stand in for a *testing.M.
type runFunc func() int

func (r runFunc) Run() int { return r() }

// serve starts a server that responds to every path with html, and returns its URL.
func serve(t *testing.T, html string) string {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "text/html; charset=utf-8")
		fmt.Fprint(w, html)
	}))
	t.Cleanup(server.Close)
	return server.URL
}

func TestStart_IsolatesProfiles(t *testing.T) {
	url := serve(t, `<!doctype html><link rel=icon href="data:,">`)
	firstPage := browsertest.Start(t).Open(url)
	firstPage.Run(`document.cookie = "user=ann"; localStorage.user = "ann"`)
	firstPage.Reload()
	const readStorageJS = "[document.cookie, localStorage.user ?? '']"
	require.Equal(t, []string{"user=ann", "ann"}, browsertest.Eval[[]string](firstPage, readStorageJS))
	secondPage := browsertest.Start(t).Open(url)
	require.Equal(t, []string{"", ""}, browsertest.Eval[[]string](secondPage, readStorageJS))
	firstPage.Hide()
	require.Equal(t, "visible", browsertest.Eval[string](secondPage, "document.visibilityState"))
}

func TestPage_ScreenshotMatchesViewport(t *testing.T) {
	page := browsertest.Start(t).Open(serve(t, `<!doctype html><link rel=icon href="data:,"><meta name=viewport content="width=device-width">`))
	page.SetViewport(390, 700, true)
	page.EmulateMedia("prefers-color-scheme", "dark")
	page.Wait("the dark color scheme", `matchMedia("(prefers-color-scheme: dark)").matches`)
	path := filepath.Join(t.TempDir(), "images", "page.png")
	page.Screenshot(path)
	file, err := os.Open(path)
	require.NoError(t, err)
	defer file.Close()
	image, err := png.DecodeConfig(file)
	require.NoError(t, err)
	require.Equal(t, []int{390, 700}, []int{image.Width, image.Height})
}

// fakeT records failures and cleanups instead of acting on them.
type fakeT struct {
	testing.TB
	failures []string
	cleanups []func()
}

func (r *fakeT) Errorf(format string, args ...any) {
	r.failures = append(r.failures, fmt.Sprintf(format, args...))
}

func (r *fakeT) Cleanup(f func()) { r.cleanups = append(r.cleanups, f) }

func TestPage_ConsoleErrorsFailTest(t *testing.T) {
	url := serve(t, `<!doctype html><link rel=icon href="data:,"><script>
		console.log("ignored");
		console.error("broken");
		console.warn("expected warning");
		Promise.reject(new Error("rejected"));
		throw new Error("thrown");
	</script>`)
	fake := &fakeT{TB: t}
	page := browsertest.Start(fake).Open(url)
	page.Allow("expected w.+")
	// Console errors are reported during test cleanup.
	for i := len(fake.cleanups) - 1; i >= 0; i-- {
		fake.cleanups[i]()
	}
	got := strings.Join(fake.failures, "\n")
	require.Len(t, fake.failures, 3)
	require.Contains(t, got, "error: broken")
	require.Contains(t, got, "Uncaught (in promise) Error: rejected")
	require.Contains(t, got, "Uncaught Error: thrown")
}
