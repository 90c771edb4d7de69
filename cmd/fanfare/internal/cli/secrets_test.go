package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/tlstest"
)

// Each secret below contains "hunter2".
var (
	connectionStrings = []string{
		"postgres://u:hunter2@127.0.0.1:1/db",
		"postgres://u:a/b@hunter2@127.0.0.1:1/db",
		"postgres://u:hunter2" + strings.Repeat("x", 64) + "@127.0.0.1:1/db",
		"postgresql+psycopg://u:hunter2@h/db",
		"jdbc:postgresql://h/db?user=u&password=hunter2",
		"Host=h;Password=a hunter2;",
		"port=1 password='a hunter2'",
	}
	privateKeyText = "-----BEGIN PRIVATE KEY-----\n" + strings.Repeat("hunter2+", 8) + "\nhunter2=\n-----END PRIVATE KEY-----\n"
	keyTexts       = []string{
		strings.Repeat("hunter2x", 4),
		"/tmp/" + strings.Repeat("hunter2/", 5) + "x==", // Base64 can look like a path
		"hunter2hunter2hunter2=hunter2hunter2",          // or like KID=PATH
		"eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhbm4ifQ." + strings.Repeat("hunter2", 7),
		privateKeyText,
	}
)

func TestSecrets_MisplacedInSetting(t *testing.T) {
	t.Parallel()
	files := tlstest.New(t)
	const serve = serveOnFreePorts + " --store sqlite::memory:"
	for _, tc := range []struct {
		command, flag string
		secrets       []string
		want          string
	}{
		{serve, "jwt-secret-file", keyTexts, "--jwt-secret-file"},
		{serve, "jwt-public-key-file", keyTexts, "--jwt-public-key-file"},
		{serve, "signed-url-key-file", keyTexts, "--signed-url-key-file"},
		{serve + " --tls-cert-file " + files.Cert, "tls-key-file", keyTexts, "FANFARE_TLS_KEY_FILE take a path"},
		{serve + " --tls-key-file " + files.Key, "tls-cert-file", []string{privateKeyText}, "TLS certificate"},
		{serve, "jwt-jwks-url", keyTexts, "--jwt-jwks-url"},
		{edgeOnFreePort, "jwt-secret-file", keyTexts, "--jwt-secret-file"},
		{edgeOnFreePort, "signed-url-key-file", keyTexts, "--signed-url-key-file"},
		{edgeOnFreePort + " --tls-cert-file " + files.Cert, "tls-key-file", keyTexts, "--tls-key-file"},
		{edgeOnFreePort + " --tls-client-cert-file " + files.Cert, "tls-client-key-file", keyTexts, "--tls-client-key-file"},
		{edgeOnFreePort, "token-file", keyTexts, "FANFARE_TOKEN_FILE take a path"},
		{"streams --tls-client-cert-file " + files.Cert, "tls-client-key-file", keyTexts, "--tls-client-key-file"},
		{"streams", "token-file", keyTexts, "belong in FANFARE_TOKEN;"},
		{"streams", "token", []string{privateKeyText}, "FANFARE_TOKEN"},
		{"token", "jwt-secret-file", keyTexts, "--jwt-secret-file"},

		{edgeOnFreePort, "server", connectionStrings, "--server"},
		{"streams", "server", connectionStrings, "--server"},
		{"streams", "server", []string{"u:hunter2@h:5432/db"}, "--server"},
		{serve, "http", connectionStrings, "--http"},
		{serve, "replicas", connectionStrings, "must be an integer"},
		{"serve --replicas 2", "data-dir", connectionStrings, "--data-dir"}, // always fails before it creates the directory
		{serveOnFreePorts, "store", connectionStrings, "--store|database"},
		{serveOnFreePorts + " --store postgres://127.0.0.1:1/db", "listen-store", connectionStrings, "--listen-store|database"},
		{"migrate --print", "schema", connectionStrings, "--schema"},
		{"migrate", "store", connectionStrings, "--store|database"},
	} {
		t.Run(strings.Fields(tc.command)[0]+" --"+tc.flag, func(t *testing.T) {
			for _, format := range []string{"text", "json"} {
				sh := newShell(t).withEnv("FANFARE_LOG_FORMAT="+format, "FANFARE_LOG_LEVEL=debug")
				for _, secret := range tc.secrets {
					jobs := []*job{sh.start(tc.command, "--"+tc.flag+"="+secret)}
					if !strings.Contains(tc.command, "--"+tc.flag+" ") { // a flag overrides its variable
						jobs = append(jobs, sh.withEnv(envVarName(tc.flag)+"="+secret).start(tc.command))
					}
					for _, j := range jobs {
						j.await(tc.want + "|hunter2") // a server may log the problem and keep trying
						r := j.stop()
						require.NotContains(t, r.stdout+r.stderr, "hunter2")
					}
				}
			}
		})
	}
}

func TestSecrets_MisplacedInArgument(t *testing.T) {
	t.Parallel()
	sh := newShell(t)
	for _, url := range connectionStrings {
		sh.run("migrate", url).expectError(exitUsage, "with --store")
		for _, command := range []string{"", "policy", "publish c s", "subscribe c s --from"} {
			sh.run(command, url).expectError(exitUsage)
		}
	}
	for _, key := range keyTexts {
		sh.run("token", key).expectError(exitUsage)
		sh.run("token", "-jwt-secret-file="+key).expectError(exitUsage, "did you mean --jwt-secret-file?")
		assert.NotContains(t, sh.run("serve --log-format json", key).expect(exitUsage).stderr, "hunter2")
	}
}

func TestSecrets_LongPathIsQuotedIfItExists(t *testing.T) {
	t.Parallel()
	link := filepath.Join(t.TempDir(), "broken-link")
	require.NoError(t, os.Symlink("nowhere", link))
	newShell(t).run("token --jwt-secret-file", "id="+link).expectError(exitUsage, link)
}

func TestSecrets_UnreadablePathIsQuoted(t *testing.T) {
	t.Parallel()
	const path = "/dev/null/fanfare.example.com/privkey.pem" // not even root can read it
	newShell(t).run("serve --store sqlite::memory: --tls-cert-file", tlstest.New(t).Cert, "--tls-key-file", path).expectError(exitUsage, path)
}
