package cli

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// subscriber opens a subscription to c/scope in the background, until ctx ends.
type subscriber func(ctx context.Context, token, scope string)

func grpcSubscriber(t *testing.T, address string, options ...clientlib.Option) subscriber {
	return func(ctx context.Context, token, scope string) {
		source := clientlib.WithTokenSource(func(context.Context, bool) (string, error) { return token, nil })
		client := clienttest.New(t, address, append(options, source)...)
		client.Subscribe(ctx, clientlib.Stream{Channel: "c", Scope: scope}, clientlib.Live())
	}
}

func sseSubscriber(t *testing.T, base, query string) subscriber {
	return func(ctx context.Context, token, scope string) {
		response := httpDo(t, http.MethodGet, base+"/v1/events/c/"+scope+"?from=live"+query, "Authorization", "Bearer "+token)
		context.AfterFunc(ctx, func() { _ = response.Body.Close() })
	}
}

func signWith(t *testing.T, secret, subject string, expires time.Time) string {
	token, err := jwt.NewWithClaims(jwt.SigningMethodHS256, jwt.MapClaims{
		"sub": subject, "exp": expires.Unix(), "fanfare": object{"subscribe": []object{{"channel": "c", "scope": "*"}}},
	}).SignedString([]byte(secret))
	require.NoError(t, err)
	return token
}

// These are the cases of "Why did this user not get this update?" in troubleshooting.md.
func TestLogSubscriptions_ExplainsEachUser(t *testing.T) {
	t.Parallel()
	for name, connect := range map[string]func(t *testing.T, replica *server, edge *job) (subscriber, *job){
		"Subscribe": func(t *testing.T, s *server, _ *job) (subscriber, *job) { return grpcSubscriber(t, s.address), s.job },
		"Session": func(t *testing.T, s *server, _ *job) (subscriber, *job) {
			return grpcSubscriber(t, s.address, clientlib.WithSession()), s.job
		},
		"SSE": func(t *testing.T, s *server, _ *job) (subscriber, *job) { return sseSubscriber(t, s.url(), ""), s.job },
		"edge": func(t *testing.T, _ *server, edge *job) (subscriber, *job) {
			return sseSubscriber(t, edge.url(), "&per_stream=true"), edge
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			flags := []string{"--jwt-secret-file", tempFile(t, testSecret), "--log-subscriptions", "--log-level", "error"}
			s := startServer(t, flags...)
			admin := s.withToken(signToken(t, "--subject admin --admin --publish c"))
			subscribe, process := connect(t, s, s.withToken(signToken(t, "--subject edge --edge --subscribe c")).start(edgeOnFreePort, flags...))
			tokens := map[string]string{
				"expired": signWith(t, testSecret, "expired", time.Now().Add(-time.Hour)),
				"forged":  signWith(t, "another secret", "forged", time.Now().Add(-time.Hour)),
				"denied":  signToken(t, "--subject denied --subscribe c=other"),
			}
			for _, user := range []string{"served", "revoked", "lost"} {
				tokens[user] = signToken(t, "--subscribe c --subject "+user)
			}
			first := strings.TrimSpace(admin.mustRun("publish c s --data first"))

			ctx, disconnect := context.WithCancel(t.Context())
			defer disconnect()
			for user, token := range tokens {
				scope := "s"
				if user == "lost" {
					scope = "typo"
				}
				subscribe(ctx, token, scope)
			}
			process.await(`"subscription started" subject=served channel=c scope=s position=` + first + ` protocol=\w+ peer.address=127`)
			process.await(`"subscription started" subject=lost channel=c scope=typo position=0-0 `)
			process.await(`"subscription started" subject=revoked `)
			process.await(`"subscription rejected" subject=denied channel=c scope=s reason=PERMISSION_DENIED `)
			process.await(`"subscription rejected" subject=expired .*reason=TOKEN_EXPIRED `)
			process.await(`"subscription rejected" subject="" reason=UNAUTHENTICATED `)

			admin.mustRun("revoke revoked")
			process.await(`"subscription ended" subject=revoked channel=c scope=s reason=TOKEN_REVOKED `)
			subscribe(ctx, tokens["revoked"], "s")
			process.await(`"subscription rejected" subject=revoked .*reason=TOKEN_REVOKED `)

			second := strings.TrimSpace(admin.mustRun("publish c s --data second"))
			admin.mustRun("close c s")
			process.await(`"subscription ended" subject=served channel=c scope=s reason=CLOSED from=` + first + ` position=` + second + ` duration=\d`)
			disconnect()
			process.await(`"subscription ended" subject=lost channel=c scope=typo reason=DISCONNECTED from=0-0 position=0-0 `)

			log := process.stop().stderr
			require.NotContains(t, log, "forged")
			require.NotContains(t, log, "in-process")
			require.Equal(t, strings.Count(log, "subscription started"), strings.Count(log, "subscription ended"))
			for _, token := range tokens {
				require.NotContains(t, log, token[strings.LastIndex(token, ".")+1:])
			}
		})
	}
}

func TestLogSubscriptions_ReportsGaps(t *testing.T) {
	t.Parallel()
	s := startServer(t, "--log-subscriptions")
	position, err := clientlib.ParsePosition(strings.TrimSpace(s.mustRun("publish c s --data x")))
	require.NoError(t, err)
	ahead := clientlib.Position{Epoch: position.Epoch, Sequence: 9}
	openEvents(t, s.url()+"/v1/events/c/s?after="+ahead.String())
	for _, options := range [][]clientlib.Option{nil, {clientlib.WithSession()}} {
		clienttest.New(t, s.address, options...).Subscribe(t.Context(), clientlib.Stream{Channel: "c", Scope: "s"}, clientlib.After(ahead))
	}
	testenv.Eventually(t, "three gaps are logged", func() bool {
		return len(s.err.Lines(`"subscription gap"`, "from="+ahead.String())) == 3
	})
}

func TestLogSubscriptions_NamesSubjectOfSignedURL(t *testing.T) {
	t.Parallel()
	s := startServer(t, "--jwt-secret-file", tempFile(t, testSecret), "--signed-url-key-file", tempFile(t, testSecret), "--log-subscriptions")
	signer, err := sse.NewSigner([]byte(testSecret))
	require.NoError(t, err)
	signed, err := signer.Sign(&url.URL{Path: "/v1/events/c/s", RawQuery: "subject=ann"}, time.Now().Add(2*time.Second))
	require.NoError(t, err)
	testenv.Eventually(t, "the URL expires", func() bool { return httpStatus(t, s.url()+signed.String()) == http.StatusUnauthorized })
	s.await(`"subscription rejected" subject=ann channel=c scope=s reason=TOKEN_EXPIRED `)

	// A template that escapes the whole URL puts the signature into the scope.
	httpStatus(t, s.url()+signed.Path+url.PathEscape("?"+signed.RawQuery))
	httpStatus(t, s.url()+strings.Replace(signed.String(), "ann", "bob", 1))
	log := s.stop().stderr
	require.Equal(t, 2, strings.Count(log, `"subscription rejected" subject="" reason=UNAUTHENTICATED`))
	require.NotContains(t, log, signed.Query().Get("signature"))
	require.NotContains(t, log, "bob")
}

// A URL with a wrong separator puts a credential into a stream's name. If the request has another,
// valid credential, the name is logged.
func TestServerLog_RedactsCredentialsInStreamNames(t *testing.T) {
	t.Parallel()
	s := startServer(t, "--jwt-secret-file", tempFile(t, testSecret), "--log-subscriptions")
	token := signToken(t, "--subject ann --subscribe c")
	openEvents(t, s.url()+"/v1/events?channel=c&scope=s?token="+token, "Authorization", "Bearer "+token)
	s.await(`"subscription started" subject=ann `)
	signature := token[strings.LastIndex(token, ".")+1:]
	httpStatus(t, s.url()+"/v1/events?channel=c%2526signature%253D"+signature, "Authorization", "Bearer "+token)
	s.await(`"subscription rejected" subject=ann `)
	s.withToken(token).run("publish --data x other " + token).expect(exitFailed)
	s.await(`grpc.method=Publish subject=ann `)
	require.NotContains(t, s.stop().stderr, signature)
}

func TestRevoke_CredentialAsSubject(t *testing.T) {
	t.Parallel()
	s := startServer(t, "--jwt-secret-file", tempFile(t, testSecret))
	token := signToken(t, "--subject ann --admin")
	parts := strings.Split(token, ".")
	admin := s.withToken(token)
	require.Empty(t, admin.run("revoke bob").stderr)
	warning := admin.run("revoke " + token).stderr
	require.NotContains(t, s.stop().stderr+warning, parts[2])
	require.Contains(t, warning, `"sub" claim`)
}

func TestServerLog_RejectionsNameSubjectByDefault(t *testing.T) {
	t.Parallel()
	s := startServer(t, "--jwt-secret-file", tempFile(t, testSecret))
	token := signToken(t, "--subject ann --subscribe c --publish c")
	for command, method := range map[string]string{"publish other s --data x": "Publish", "subscribe other s": "Subscribe", "policy": "ListPolicies"} {
		s.withToken(token).run(command).expect(exitFailed)
		s.await(`grpc.method=` + method + ` subject=ann .*reason=PERMISSION_DENIED`)
	}
	httpStatus(t, s.url()+"/v1/events/other/s", "Authorization", "Bearer "+token)
	s.await(`"SSE request rejected" subject=ann .*reason=PERMISSION_DENIED`)
}

func TestServerLog_HasOnlyProblemsByDefault(t *testing.T) {
	t.Parallel()
	flags := []string{"--jwt-secret-file", tempFile(t, testSecret), "--signed-url-key-file", tempFile(t, testSecret)}
	s := startServer(t, flags...)
	edge := s.withToken(signToken(t, "--subject edge --edge --subscribe c")).start(edgeOnFreePort, flags...)
	admin, healthy := s.withToken(signToken(t, "--subject admin --admin --publish c")), signToken(t, "--subject healthy --subscribe c")
	position, err := clientlib.ParsePosition(strings.TrimSpace(admin.mustRun("publish c s --data x")))
	require.NoError(t, err)
	position.Sequence = 9
	signer, err := sse.NewSigner([]byte(testSecret))
	require.NoError(t, err)
	signed, err := signer.Sign(&url.URL{Path: "/v1/events/c/s", RawQuery: "subject=signed"}, time.Now().Add(time.Minute))
	require.NoError(t, err)

	s.withToken(healthy).mustRun("subscribe c s --count 1")
	ann := s.withToken(signToken(t, "--subject ann --subscribe c"))
	ann.run("subscribe other s").expect(exitFailed)
	s.await(`WARN msg="subscription rejected" subject=ann channel=other scope=s reason=PERMISSION_DENIED .*protocol=grpc`)
	ann.run("watch other s/").expect(exitFailed)
	s.await(`"subscription rejected" subject=ann channel=other prefix=s/ reason=PERMISSION_DENIED `)
	ann.mustRun("subscribe c s --count 1 --from " + position.String())
	s.await(`"subscription gap" subject=ann channel=c scope=s `)

	for subject, process := range map[string]*job{"bob": s.job, "eve": edge} {
		base, bearer := process.url(), "Bearer "+signToken(t, "--subscribe c --subject "+subject)
		openEvents(t, base+"/v1/events/c/s", "Authorization", "Bearer "+healthy).await("^data: x$")
		openEvents(t, base+"/v1/events?stream=c/s&stream=c/t&reconnect=silent,16000,2", "Authorization", bearer)
		process.await(`"subscription interrupted" subject=` + subject + ` channel=c scope=s cause=silent stale=16s failed_fetches=2 others=c/t protocol=sse`)
		openEvents(t, base+"/v1/watch?channel=c&prefix=&reconnect=%0Ajunk", "Authorization", bearer).await("^event: fanfare.synced$")
		process.await(`"subscription interrupted" subject=` + subject + ` channel=c prefix="" cause=unknown protocol=sse`)
		openEvents(t, base+signed.String()+"&reconnect=closed,1,0")
		process.await(`"subscription interrupted" subject=signed channel=c scope=s cause=closed `)
		require.Equal(t, http.StatusUnauthorized, httpStatus(t, base+"/v1/events/c/s?reconnect=offline,1,0"))
		admin.mustRun("revoke " + subject)
		process.await(`"subscription ended" subject=` + subject + ` channel=c prefix="" reason=TOKEN_REVOKED `)
	}
	log := edge.stop().stderr + s.stop().stderr
	for _, absent := range []string{"subject=healthy", "subject=edge", "subscription started", "cause=offline"} {
		require.NotContains(t, log, absent)
	}
}

func TestServerLog_BlockedLogDoesNotDelayDelivery(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	unread, stderr := io.Pipe()
	sh := newShell(t).withEnv("FANFARE_STORE=sqlite::memory:")
	sh.stderr = stderr
	s := sh.serve("--jwt-secret-file", tempFile(t, testSecret), "--log-subscriptions", "--log-level", "debug")
	t.Cleanup(func() { _ = unread.Close() })
	token := signToken(t, "--subscribe c --publish c")

	// Each of these requests logs 50 lines of 4 KB.
	denied := signToken(t, "--subscribe c --subject "+strings.Repeat("x", 4000))
	query := url.Values{}
	for i := range 50 {
		query.Add("stream", fmt.Sprint("other/", i))
	}
	for range 50 {
		require.Equal(t, http.StatusForbidden, httpStatus(t, s.url()+"/v1/events?"+query.Encode(), "Authorization", "Bearer "+denied))
	}
	events := openEvents(t, s.url()+"/v1/events/c/s", "Authorization", "Bearer "+token)
	s.withToken(token).mustRun("publish c s --data marker")
	events.await("^data: marker$")
	dropped := regexp.MustCompile(`\nfanfare_log_dropped_lines_total ([1-9]\d*)\n`).FindStringSubmatch(awaitMetrics(t, s.url(), "fanfare_ready 1"))
	require.NotNil(t, dropped)

	go func() { _, _ = io.Copy(&s.err, unread) }()
	s.await(`"log lines dropped" count=` + dropped[1] + `\n`)
}
