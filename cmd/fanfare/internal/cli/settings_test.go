package cli

import (
	"crypto/ed25519"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"
	"github.com/stretchr/testify/require"
	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"
	"google.golang.org/grpc/metadata"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/app"
	"github.com/fanfare-io/fanfare/service/servicetest/tlstest"
)

// eachWindowsFormat runs a test for each way in which Windows programs save text.
func eachWindowsFormat(t *testing.T, test func(t *testing.T, save func(text string) string)) {
	t.Parallel()
	for name, format := range map[string]encoding.Encoding{
		"CRLF": encoding.Nop, "UTF-8 with BOM": unicode.UTF8BOM,
		"UTF-16LE": unicode.UTF16(unicode.LittleEndian, unicode.UseBOM), "UTF-16BE": unicode.UTF16(unicode.BigEndian, unicode.UseBOM),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, func(text string) string {
				saved, err := format.NewEncoder().String(strings.ReplaceAll(text, "\n", "\r\n"))
				require.NoError(t, err)
				return saved
			})
		})
	}
}

// issuer signs tokens with a new Ed25519 key.
type issuer struct {
	private  ed25519.PrivateKey
	pem, jwk string
}

func newIssuer(t *testing.T, algorithm string) issuer {
	public, private, err := ed25519.GenerateKey(nil)
	require.NoError(t, err)
	der, err := x509.MarshalPKIXPublicKey(public)
	require.NoError(t, err)
	return issuer{
		private, string(pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: der})),
		fmt.Sprintf(`{"kty": "OKP", "crv": "Ed25519", "alg": %q, "x": %q}`, algorithm, base64.RawURLEncoding.EncodeToString(public)),
	}
}

func (i issuer) sign(t *testing.T, algorithm string, groups int) string {
	claims := jwt.MapClaims{"sub": "zoë", "aud": "shop", "exp": time.Now().Add(time.Hour).Unix(), "groups": strings.Fields(numberedLines("%036d", 1, groups))}
	token := jwt.NewWithClaims(jwt.SigningMethodEdDSA, claims)
	token.Header["alg"] = algorithm
	text, err := token.SignedString(i.private)
	require.NoError(t, err)
	return text
}

func serveJWKS(t *testing.T, body string) string {
	jwks := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, body) }))
	t.Cleanup(jwks.Close)
	return jwks.URL
}

const zoeRules = `[{"when": {"sub": "zoë"},` + "\n" + `"subscribe": [{"channel": "c", "scope": "*"}]}]` + "\n"

func TestWindowsFiles_Authentication(t *testing.T) {
	eachWindowsFormat(t, func(t *testing.T, save func(string) string) {
		issuers := []issuer{newIssuer(t, "EdDSA"), newIssuer(t, "EdDSA"), newIssuer(t, "EdDSA"), newIssuer(t, "EdDSA")}
		keys := save(issuers[0].pem) + save(issuers[1].pem+"  "+strings.ReplaceAll(issuers[2].pem, "\n", "\n  "))
		s := startServer(t, "--jwt-public-key-file", tempFile(t, keys), "--jwt-rules-file", tempFile(t, save(zoeRules)),
			"--jwt-audience", "shop", "--jwt-jwks-url", serveJWKS(t, save(`{"keys": [`+issuers[3].jwk+"]}\n")))
		for _, issuer := range issuers {
			s.mustRun("streams --token-file", tempFile(t, save(issuer.sign(t, "EdDSA", 0)+"\n")))
		}
	})
}

func TestWindowsFiles_TLS(t *testing.T) {
	eachWindowsFormat(t, func(t *testing.T, save func(string) string) {
		files := tlstest.New(t)
		resave := func(to, from string) {
			text, err := os.ReadFile(from)
			require.NoError(t, err)
			replaceFile(t, to, save(string(text)))
		}
		for _, path := range []string{files.Cert, files.Key, files.CA} {
			resave(path, path)
		}
		s := startServer(t, files.ServerFlags()...)
		health := []string{"--tls-ca-file", files.CA, "--tls-client-cert-file", files.Cert, "--tls-client-key-file", files.Key}
		s.mustRun("health", health...)

		renewed := tlstest.New(t)
		resave(files.Cert, renewed.Cert)
		resave(files.Key, renewed.Key)
		resave(files.CA, renewed.CA)
		s.mustRun("health", health...)
	})
}

func TestWindowsFiles_Publish(t *testing.T) {
	eachWindowsFormat(t, func(t *testing.T, save func(string) string) {
		s := startServer(t)
		s.withInput(save("a\n\n") + save("é🎺\nlast")).mustRun("publish c lines --lines --seal")
		require.Equal(t, "a\n\né🎺\nlast\n", s.mustRun("subscribe c lines"))

		payload := save("not decoded\n")
		s.withInput(payload).mustRun("publish c whole")
		s.mustRun("publish c whole --seal --file", tempFile(t, payload))
		require.Equal(t, payload+"\n"+payload+"\n", s.mustRun("subscribe c whole"))
	})
}

func TestWindowsFiles_Secret(t *testing.T) {
	eachWindowsFormat(t, func(t *testing.T, save func(string) string) {
		secret := save(testSecret + "\n")
		for _, flag := range []string{"--jwt-secret-file", "--signed-url-key-file"} {
			if r := newShell(t).run(edgeUnableToListen, flag, tempFile(t, secret)); strings.HasPrefix(secret, testSecret) {
				r.expect(exitFailed, "cannot listen")
			} else {
				r.expectError(exitUsage, "byte order mark")
			}
		}
	})
}

func TestSecretFiles_RefuseInvisibleCharacters(t *testing.T) {
	t.Parallel()
	for secret, want := range map[string]string{
		"\ufeff" + testSecret: "byte order mark", testSecret + " \n": "space", testSecret + "\n\n": "blank line", strings.Repeat(" ", 40): "only whitespace",
	} {
		for _, command := range []string{serveUnableToListen, edgeUnableToListen, "token"} {
			newShell(t).run(command, "--jwt-secret-file", tempFile(t, secret)).expectError(exitUsage, want)
			newShell(t).withEnv("FANFARE_JWT_SECRET="+secret).run(command).expectError(exitUsage, want)
		}
	}
}

func TestSecretFiles_KeepBinaryKeys(t *testing.T) {
	t.Parallel()
	key := "\xff\xfe" + strings.Repeat("\x9c\xe1\x07", 10) + " "
	s := startServer(t, "--jwt-secret-file", tempFile(t, key), "--signed-url-key-file", tempFile(t, key))
	require.Equal(t, http.StatusOK, httpStatus(t, s.url()+"/v1/events/c/s", "Authorization", "Bearer "+signWith(t, key, "ann", time.Now().Add(time.Hour))))
	signer, err := sse.NewSigner([]byte(key))
	require.NoError(t, err)
	signed, err := signer.Sign(&url.URL{Path: "/v1/events", RawQuery: "channel=c&scope=s"}, time.Now().Add(time.Minute))
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, httpStatus(t, s.url()+signed.String()))
}

func TestRulesFile_RefusesForeignSyntax(t *testing.T) {
	t.Parallel()
	for rules, want := range map[string]string{
		`[{"subscribe": [{"channel": "inbox", "scope": "${sub}"}]}]`:  "${sub}",
		`[{"subscribe": [{"channel": "inbox", "scope": "{ sub }"}]}]`: "{ sub }",
		`[{"publish": [{"channel": "users/{sub }/*"}]}]`:              "{sub }",
		`[{"when": {"{role}": "operator"}, "admin": true}]`:           "{role}",
		"[\n// comment\n]":               "line 2",
		"[{\"when\": {\"r\xf4le\": 1}}]": "UTF-8",
	} {
		newShell(t).run(serveUnableToListen, "--jwt-secret-file", tempFile(t, testSecret), "--jwt-rules-file", tempFile(t, rules)).expectError(exitUsage, want)
	}
}

func TestAllowedOrigin_MatchesWhatBrowsersSend(t *testing.T) {
	t.Parallel()
	s := startServer(t, "--http-allowed-origin", "https://app.example:443", "--http-allowed-origin", "https://*.bücher.example")
	for _, origin := range []string{"https://app.example", "https://shop.xn--bcher-kva.example"} {
		for _, path := range []string{"/v1/events/c/s", "/v1/streams"} {
			require.Equal(t, origin, httpDo(t, http.MethodGet, s.url()+path, "Origin", origin).Header.Get("Access-Control-Allow-Origin"))
		}
	}
}

func TestFlags_RefuseSecondValue(t *testing.T) {
	t.Parallel()
	for _, line := range []string{
		"serve --jwt-audience a --jwt-audience=b", "edge --jwt-rules-file a --jwt-rules-file b", "migrate --store hunter2 --store b",
		"publish c s --data a --data b", "streams --tls --tls=false", "--color never streams --color auto",
	} {
		newShell(t).run(line).expectError(exitUsage, "can be given only once")
	}
	startServer(t).withEnv("FANFARE_DATA=a").mustRun("publish c s --data b --data b --json --json --header a=1 --header b=2 --event-type --data")
}

func TestServerFlag_RefusesMalformedAddress(t *testing.T) {
	t.Parallel()
	for _, address := range []string{
		"localhost:7420/", "localhost:", "localhost:74200", "localhost:0", "localhost:7420 localhost:7421", `"localhost:7420"`, "/run/fanfare.sock",
		"localhost:7420,localhost:7421/", "dns:///localhost:7420/", "dns:///localhost:7420,localhost:7421", "unix://fanfare.sock",
	} {
		for _, command := range []string{edgeUnableToListen, "streams"} {
			newShell(t).withServer(address).run(command).expect(exitUsage, "invalid --server")
		}
	}
	newShell(t).run(edgeUnableToListen, "--server", "dns:///localhost:7420", "--server", deadAddress).expectError(exitUsage, "cannot be combined")
	newShell(t).run("edge --http 127.0.0.1:").expectError(exitUsage, "port must be")
}

func TestTokens_OfIdentityProviders(t *testing.T) {
	t.Parallel()
	issuers := []issuer{newIssuer(t, "EdDSA"), newIssuer(t, "EdDSA"), newIssuer(t, "Ed25519")}
	s := startServer(t, "--jwt-public-key-file", tempFile(t, issuers[0].pem), "--jwt-rules-file", tempFile(t, zoeRules),
		"--jwt-audience", "shop", "--jwt-jwks-url", serveJWKS(t, `{"keys": [`+issuers[1].jwk+","+issuers[2].jwk+"]}"))
	paths := []string{"/v1/events/c/s", "/v1/streams"}
	for _, issuer := range issuers {
		for _, token := range []string{issuer.sign(t, "Ed25519", 0), issuer.sign(t, "EdDSA", 270)} {
			s.withToken(token).mustRun("streams")
			for _, path := range paths {
				require.Equal(t, http.StatusOK, httpStatus(t, s.url()+path, "Authorization", "Bearer "+token))
			}
		}
	}

	const limit = "the limit is 14336"
	s.withToken(issuers[0].sign(t, "EdDSA", 2000)).run("streams").expectError(exitUsage, limit)
	tooLong := issuers[0].sign(t, "EdDSA", 280)
	for _, path := range paths {
		body, err := io.ReadAll(httpDo(t, http.MethodGet, s.url()+path, "Authorization", "Bearer "+tooLong).Body)
		require.NoError(t, err)
		require.Contains(t, string(body), limit)
	}
	conn, err := app.Dial([]string{s.address}, nil)
	require.NoError(t, err)
	defer conn.Close()
	_, err = fanfarev1.NewFanfareServiceClient(conn).ListStreams(metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer "+tooLong), &fanfarev1.ListStreamsRequest{})
	require.ErrorContains(t, err, limit)
	client := clientlib.New(conn, clientlib.WithToken("\ufeff"+issuers[0].sign(t, "EdDSA", 2000)))
	defer client.Close()
	_, err = client.Publish(t.Context(), clientlib.FrameInput{Stream: clientlib.Stream{Channel: "c"}})
	require.ErrorContains(t, err, limit)
}

// shellWords returns the words that a shell makes of a command.
func shellWords(t *testing.T, command string) []string {
	t.Helper()
	out, err := exec.Command("bash", "-c", `printf '%s\0' `+command).Output()
	require.NoError(t, err, command)
	return strings.Split(strings.TrimSuffix(string(out), "\x00"), "\x00")
}

func TestPrintedCommands_KeepNames(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	for _, channel := range []string{"a$(echo x)", "-it's  `echo x`"} {
		subscriber := s.start("subscribe --", channel, "*")
		feed := s.start("", shellWords(t, subscriber.await(`use: fanfare (subscribe .*)\n`)[1])...)
		s.mustRun("", shellWords(t, feed.await(`enable it with: fanfare (.*) \(\w+, \w+\)\n`)[1])...)
		require.Contains(t, fieldValues(decodeLines(t, s.mustRun("policy list --json")), "channel"), channel)
	}
}
