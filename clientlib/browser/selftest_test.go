//go:build e2e && compat

package browser_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestSelfTest_Firefox(t *testing.T) { runSelfTest(t, browsertest.Firefox) }

func TestSelfTest_WebKit(t *testing.T) { runSelfTest(t, browsertest.WebKit) }

// runSelfTest opens testdata/selftest.html, which reports its own result.
func runSelfTest(t *testing.T, browser func(t testing.TB, url string) *exec.Cmd) {
	var pageLog testenv.Logs
	mux := http.NewServeMux()
	mux.Handle("GET /", http.FileServer(http.Dir("testdata")))
	mux.HandleFunc("POST /log", func(_ http.ResponseWriter, r *http.Request) {
		line, _ := io.ReadAll(r.Body)
		fmt.Fprintf(&pageLog, "%s\n", line)
	})
	site := httptest.NewServer(mux)
	t.Cleanup(site.Close)

	store := "sqlite:" + filepath.Join(t.TempDir(), "fanfare.db")
	replica := startReplica(t, store, site.URL)
	proxy := pgtest.Proxy(t, replica.httpAddr)

	servicetest.Launch(t, browser(t, site.URL+"/selftest.html?server=http://"+proxy.Addr()))
	t.Cleanup(func() { t.Logf("page log:\n%s", &pageLog) })
	await := func(line string) {
		testenv.Eventually(t, "the page to report "+line, func() bool {
			require.Empty(t, pageLog.Lines("FAIL"))
			return len(pageLog.Lines(line)) > 0
		})
	}

	await("RESTART")
	replica.Kill()
	replica = startReplica(t, store, site.URL)
	publish(t, replica.client, "missed")
	proxy.SetTarget(t, replica.httpAddr)
	await("PASS")
}
