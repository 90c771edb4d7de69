//go:build e2e && compat

package browser_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// firefoxPreferences disables background networking. Requests to hosts other than loopback go to
// a proxy that does not exist.
const firefoxPreferences = `
user_pref("network.proxy.type", 1);
user_pref("network.proxy.http", "127.0.0.1");
user_pref("network.proxy.http_port", 1);
user_pref("network.proxy.ssl", "127.0.0.1");
user_pref("network.proxy.ssl_port", 1);
user_pref("network.proxy.allow_bypass", false);
user_pref("network.proxy.failover_direct", false);
user_pref("network.dns.disabled", true);
user_pref("network.captive-portal-service.enabled", false);
user_pref("network.connectivity-service.enabled", false);
user_pref("datareporting.policy.dataSubmissionEnabled", false);
`

func TestSelfTest_Firefox(t *testing.T) {
	profile := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(profile, "user.js"), []byte(firefoxPreferences), 0o600))
	// The PID namespace ends Firefox's child processes together with it.
	runSelfTest(t, "unshare", "--map-current-user", "--mount-proc", "--pid", "--kill-child",
		browserPath(t, "FANFARE_TEST_FIREFOX"), "--headless", "--no-remote", "--profile", profile)
}

func TestSelfTest_WebKit(t *testing.T) {
	runSelfTest(t, filepath.Join(testenv.Root(t), "deploy/dev/webkit.sh"), browserPath(t, "FANFARE_TEST_WEBKIT"))
}

func browserPath(t *testing.T, variable string) string {
	t.Helper()
	path := os.Getenv(variable)
	require.NotEmpty(t, path, "%s is not set; run make test-browsers", variable)
	return path
}

// runSelfTest opens testdata/selftest.html by appending its URL to a command. The page reports its
// own result, so the browser needs no driver.
func runSelfTest(t *testing.T, program string, args ...string) {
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

	cmd := exec.Command(program, append(args, site.URL+"/selftest.html?server=http://"+proxy.Addr())...)
	cmd.Env = []string{"HOME=" + t.TempDir(), "PATH=" + os.Getenv("PATH")}
	servicetest.Launch(t, cmd)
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
