package browsertest

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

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

// Firefox returns a command that opens url in Firefox until it is killed. There is no driver, so
// the page must report its own result.
func Firefox(t testing.TB, url string) *exec.Cmd {
	t.Helper()
	profile := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(profile, "user.js"), []byte(firefoxPreferences), 0o600))
	// The PID namespace ends Firefox's child processes together with it.
	return browserCommand(t, "unshare", "--map-current-user", "--mount-proc", "--pid", "--kill-child",
		browserPath(t, "FANFARE_TEST_FIREFOX"), "--headless", "--no-remote", "--profile", profile, url)
}

// WebKit is like [Firefox], for WebKitGTK.
func WebKit(t testing.TB, url string) *exec.Cmd {
	t.Helper()
	return browserCommand(t, filepath.Join(testenv.Root(t), "deploy/dev/webkit.sh"), browserPath(t, "FANFARE_TEST_WEBKIT"), url)
}

func browserPath(t testing.TB, variable string) string {
	t.Helper()
	path := os.Getenv(variable)
	require.NotEmpty(t, path, "%s is not set; run make test-browsers", variable)
	return path
}

func browserCommand(t testing.TB, program string, args ...string) *exec.Cmd {
	cmd := exec.Command(program, args...)
	cmd.Env = []string{"HOME=" + t.TempDir(), "PATH=" + os.Getenv("PATH")}
	return cmd
}
