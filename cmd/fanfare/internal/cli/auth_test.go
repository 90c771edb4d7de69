package cli

import (
	"crypto/ed25519"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/textfile"
)

const testSecret = "0123456789abcdefghijklmnopqrstuvwxyz"

// signToken returns a token signed with testSecret.
func signToken(t *testing.T, flags string) string {
	t.Helper()
	return strings.TrimSpace(newShell(t).mustRun("token "+flags, "--jwt-secret-file", tempFile(t, testSecret)))
}

func (sh shell) withToken(token string) shell { return sh.withEnv("FANFARE_TOKEN=" + token) }

func TestKeyFiles_Invalid(t *testing.T) {
	t.Parallel()
	sh := newShell(t).withEnv("FANFARE_STORE=sqlite::memory:")
	validKeyFile, shortKeyFile := tempFile(t, testSecret), tempFile(t, "hunter2 hunter2")
	for _, path := range []string{shortKeyFile, "/nowhere", t.TempDir(), tempFile(t, strings.Repeat("x", textfile.MaxBytes+1))} {
		for _, command := range []string{
			"serve --jwt-secret-file", "serve --jwt-public-key-file", "edge --signed-url-key-file", "token --jwt-secret-file", "streams --token-file",
		} {
			sh.run(command, path).expectError(exitUsage, strings.Fields(command)[1]+" "+path)
		}
	}
	sh.run("serve --jwt-secret-file", "id="+shortKeyFile).expectError(exitUsage, "--jwt-secret-file "+shortKeyFile)
	sh.withEnv("FANFARE_JWT_SECRET_FILE="+validKeyFile+"\n"+shortKeyFile).run("serve").expectError(exitUsage, "--jwt-secret-file "+shortKeyFile)
	sh.run("streams --token-file", tempFile(t, "\n")).expectError(exitUsage, "is empty")
	sh.run("serve --signed-url-key-file", validKeyFile).expectError(exitUsage, "requires --jwt-secret-file")
}

func TestAuthOptions_JWKSRequiresAudienceOrIssuer(t *testing.T) {
	t.Parallel()
	const url = "https://issuer.example/keys"
	for _, command := range []string{serveUnableToListen, edgeUnableToListen} {
		newShell(t).run(command, "--jwt-jwks-url", url).expectError(exitUsage, "--jwt-audience")
		newShell(t).withEnv("FANFARE_JWT_JWKS_URL="+url, "FANFARE_JWT_AUDIENCE=").run(command, "--jwt-issuer", "idp").
			expectError(exitUsage, "FANFARE_JWT_AUDIENCE is empty")
		newShell(t).run(command, "--jwt-jwks-url", url, "--jwt-audience", "shop", "--jwt-issuer=").expectError(exitUsage, "--jwt-issuer is empty")
	}
	require.NoError(t, (&authOptions{jwksURL: url, issuer: "https://issuer.example/shop"}).check())
}

func TestAuthOptions_JWKSRequiresTLSOrLoopback(t *testing.T) {
	t.Parallel()
	for _, url := range []string{"https://issuer.example/keys", "http://localhost:8080/keys", "http://127.0.0.1/keys", "http://[::1]:1/keys"} {
		require.NoError(t, (&authOptions{jwksURL: url, audience: "shop"}).check(), url)
	}
	for _, url := range []string{"issuer.example/keys", "ftp://localhost/keys", "http://127.0.0.1.issuer.example/keys"} {
		require.Error(t, (&authOptions{jwksURL: url, audience: "shop"}).check(), url)
	}
}

// The server reads permissions from a claim that the token does not have. It therefore
// ignores the token's "--publish *" permission, and only the rules file grants access.
func TestAuthOptions_PermissionsClaimAndRulesFile(t *testing.T) {
	t.Parallel()
	secret, rules := tempFile(t, testSecret), tempFile(t, `[{"publish": [{"channel": "inbox", "scope": "{sub}"}]}]`)
	s := startServer(t, "--jwt-secret-file", secret, "--jwt-rules-file", rules, "--jwt-permissions-claim", "missing_claim")
	alice := s.withToken(signToken(t, "--subject alice --publish *"))
	alice.mustRun("publish inbox alice --data x")
	alice.run("publish inbox bob --data x").expectError(exitFailed, "PERMISSION_DENIED")
	s.run("edge --jwt-rules-file", rules).expectError(exitUsage, "require --jwt-secret-file")
	s.run("edge --jwt-secret-file", secret, "--jwt-rules-file", tempFile(t, "[1]")).expectError(exitUsage, "--jwt-rules-file", "rule 1")
}

func TestSecretVariable_EnablesAuthentication(t *testing.T) {
	t.Parallel()
	sh := newShell(t).withEnv("FANFARE_JWT_SECRET="+testSecret, "FANFARE_JWT_SECRET_FILE=", "FANFARE_STORE=sqlite::memory:")
	token := strings.TrimSpace(sh.mustRun("token --edge --subscribe *"))
	for _, s := range []*server{sh.serve(), sh.serve("--signed-url-key-file", tempFile(t, testSecret))} {
		s.run("streams").expectError(exitFailed, "UNAUTHENTICATED")
		s.withToken(signToken(t, "--subscribe *")).mustRun("streams")
		edge := sh.withServer(s.address).withToken(token).start(edgeOnFreePort)
		require.Equal(t, http.StatusUnauthorized, httpStatus(t, edge.url()+"/v1/events/c/s"))
		require.Equal(t, http.StatusOK, httpStatus(t, edge.url()+"/v1/events/c/s", "Authorization", "Bearer "+token))
		require.NotContains(t, edge.stop().stderr+s.stop().stderr, "warning")
	}
}

func TestSecretVariable_IgnoredBesideAnotherKey(t *testing.T) {
	t.Parallel()
	const warning = "FANFARE_JWT_SECRET is ignored"
	sh := newShell(t).withEnv("FANFARE_JWT_SECRET="+testSecret, "FANFARE_STORE=sqlite::memory:")
	token, otherKey := signToken(t, "--subscribe *"), tempFile(t, strings.ToUpper(testSecret))
	otherToken := strings.TrimSpace(sh.run("token --edge --subscribe * --jwt-secret-file", otherKey).expect(exitOK, warning).stdout)

	public, _, err := ed25519.GenerateKey(nil)
	require.NoError(t, err)
	der, err := x509.MarshalPKIXPublicKey(public)
	require.NoError(t, err)
	jwks := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, `{"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": "a", "x": %q}]}`, base64.RawURLEncoding.EncodeToString(public))
	}))
	t.Cleanup(jwks.Close)

	upstream := sh.serve("--jwt-secret-file", otherKey)
	for _, flags := range [][]string{
		{"--jwt-secret-file", otherKey},
		{"--jwt-public-key-file", tempFile(t, string(pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: der})))},
		{"--jwt-jwks-url", jwks.URL, "--jwt-audience", "shop"},
		{"--signed-url-key-file", otherKey},
	} {
		edge := sh.withServer(upstream.address).withToken(otherToken).start(edgeOnFreePort, flags...)
		require.Equal(t, http.StatusUnauthorized, httpStatus(t, edge.url()+"/v1/events/c/s", "Authorization", "Bearer "+token), flags)
		edge.await(warning)
		if flags[0] != "--signed-url-key-file" { // a replica needs a JWT key beside that one
			s := sh.serve(flags...)
			s.withToken(token).run("streams").expectError(exitFailed, "UNAUTHENTICATED")
			s.await(warning)
		}
	}
}

func TestSecretVariable_RefusesGuessableValues(t *testing.T) {
	t.Parallel()
	path := tempFile(t, testSecret)
	for value, want := range map[string]string{
		path:                    "FANFARE_JWT_SECRET_FILE",
		"id=" + path:            "FANFARE_JWT_SECRET_FILE",
		path + " \r\n":          "FANFARE_JWT_SECRET_FILE",
		"a=/nowhere\nb=" + path: "FANFARE_JWT_SECRET_FILE",
		`"` + path + `"`:        "FANFARE_JWT_SECRET_FILE",
		path + ".missing":       "FANFARE_JWT_SECRET_FILE",
		"id=auth_test.go":       "FANFARE_JWT_SECRET_FILE",
		"~/.config/fanfare/production-jwt-secret":       "FANFARE_JWT_SECRET_FILE",
		"https://id.example.com/.well-known/jwks.json":  "URL",
		"$(head -c 32 /dev/urandom | base64)":           "expression",
		"`cat /run/secrets/fanfare_jwt_secret`":         "expression",
		"$FANFARE_PRODUCTION_JWT_SIGNING_SECRET":        "expression",
		"{{ .Values.fanfare.auth.jwtSecret }}":          "expression",
		"./secrets/production/fanfare-jwt-secret":       "path",
		"@Microsoft.KeyVault(VaultName=v;SecretName=s)": "expression",
		"s3://bucket/production/fanfare-jwt-secret":     "URL",
		"/unmounted/secrets/jwt_signing_key_production": "path",
		"~/Documents/fanfare/production-jwt-secret":     "path",
		path + " (Copy)": "path",
		"hunter2":        "too short",
		`-----BEGIN PUBLIC KEY-----\nhunter2\n-----END PUBLIC KEY-----`: "PEM",
	} {
		sh := newShell(t).withEnv("FANFARE_JWT_SECRET="+value, "FANFARE_STORE=sqlite::memory:")
		for _, command := range []string{"token", serveOnFreePorts, edgeOnFreePort} {
			sh.run(command).expectError(exitUsage, want)
			require.NotContains(t, sh.withEnv("FANFARE_LOG_FORMAT=json").run(command).expect(exitUsage, want).stderr, "hunter2")
		}
	}
}

func TestSecretVariable_AcceptsRandomSecrets(t *testing.T) {
	t.Parallel()
	for _, secret := range []string{"/Q" + testSecret, "//Q" + testSecret, "/x7Q/" + testSecret, testSecret + "==", "$(" + testSecret, testSecret + "\n"} {
		newShell(t).withEnv("FANFARE_JWT_SECRET=" + secret).mustRun("token")
	}
}
