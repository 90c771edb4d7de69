//go:build compat

package compat

import (
	"cmp"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
	"github.com/fanfare-io/fanfare/service/servicetest/tlstest"
)

func TestTLS_HealthProbeAndGrpcurl(t *testing.T) {
	t.Parallel()
	certs := tlstest.New(t)
	secretFile := filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(secretFile, []byte("0123456789abcdefghijklmnopqrstuvwxyz"), 0o600))
	_, address := servicetest.Serve(t, append(certs.ServerFlags(), "--store", "sqlite::memory:", "--jwt-secret-file", secretFile, "--max-subscriptions", "1")...)
	probe := cmp.Or(os.Getenv("FANFARE_TEST_HEALTH_PROBE"), "grpc-health-probe")
	mustRunCommand(t, exec.Command(probe, "-addr", address, "-connect-timeout", "1m", "-rpc-timeout", "1m",
		"-tls", "-tls-ca-cert", certs.CA, "-tls-client-cert", certs.Cert, "-tls-client-key", certs.Key))

	token := mustRunCommand(t, servicetest.Command(t, "token", "--jwt-secret-file", secretFile, "--subscribe", "c"))
	// The first grpcurl process stays subscribed, so the second exceeds --max-subscriptions.
	for _, want := range []string{`"subscribed"`, "ResourceExhausted"} {
		grpcurl := servicetest.Launch(t, exec.Command(cmp.Or(os.Getenv("FANFARE_TEST_GRPCURL"), "grpcurl"),
			"-cacert", certs.CA, "-cert", certs.Cert, "-key", certs.Key, "-H", "authorization: Bearer "+token,
			"-d", `{"channel": "c"}`, address, "fanfare.v1.FanfareService/Subscribe"))
		_, err := grpcurl.AwaitOutput(t.Context(), want)
		require.NoError(t, err)
	}
}

func TestTLS_GuideExamples(t *testing.T) {
	t.Parallel()
	certs, root := tlstest.New(t), testenv.Root(t)
	_, address := servicetest.Serve(t, append(certs.ServerFlags(), "--store", "sqlite::memory:")...)
	guide := testenv.ReadDoc(t, "docs/guides/tls.md")
	// Replace the guide's port and file names with the values for this test.
	rewrite := strings.NewReplacer("7420", strings.TrimPrefix(address, "127.0.0.1:"), "ca.crt", certs.CA, "client.crt", certs.Cert, "client.key", certs.Key)
	for language, script := range map[string]string{"python": "./python.sh -", "typescript": "./setup.sh </dev/null && node --input-type=module"} {
		example := guide.Block(t, language, "")
		cmd := exec.Command("sh", "-c", script)
		cmd.Dir, cmd.Stdin = filepath.Join(root, "clientlib", language), strings.NewReader(rewrite.Replace(example))
		mustRunCommand(t, cmd)
	}
}

func mustRunCommand(t *testing.T, cmd *exec.Cmd) string {
	t.Helper()
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s: %s", cmd, out)
	return strings.TrimSpace(string(out))
}
