package integration

import (
	"bufio"
	"fmt"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/backlog/sqlitebacklog"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/embedded"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// transcript holds the text of everything that one connection receives.
type transcript struct {
	mu    sync.Mutex
	text  strings.Builder
	ended bool
}

// transcribe calls next on a new goroutine until it fails.
func transcribe[T any](next func() (T, error)) *transcript {
	r := new(transcript)
	go func() {
		for ended := false; !ended; {
			item, err := next()
			ended = err != nil
			r.mu.Lock()
			fmt.Fprintln(&r.text, item, err)
			r.ended = ended
			r.mu.Unlock()
		}
	}()
	return r
}

func (r *transcript) state() (text string, ended bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.text.String(), r.ended
}

func awaitText(t *testing.T, readers map[string]*transcript, want string) {
	for name, reader := range readers {
		testenv.Eventually(t, name+" to receive "+want, func() bool {
			text, ended := reader.state()
			require.False(t, ended, "%s has ended: %s", name, text)
			return strings.Contains(text, want)
		})
	}
}

// serveEmbedded serves an application's handler, whose users name themselves in a header.
func serveEmbedded(t *testing.T, client *clientlib.Client) (address string) {
	grant := func(r *http.Request) (sse.Grant, error) { return sse.Grant{Subject: r.Header.Get("User")}, nil }
	handler := sse.New(client, sse.Config{
		Authorize:      func(r *http.Request, _ []clientlib.Stream) (sse.Grant, error) { return grant(r) },
		AuthorizeWatch: func(r *http.Request, _ []clientlib.Prefix) (sse.Grant, error) { return grant(r) },
	})
	server := httptest.NewServer(handler)
	t.Cleanup(func() {
		handler.Close()
		server.Close()
	})
	return server.Listener.Addr().String()
}

// transcribeAll reads the stream room/acme in every way, from its newest frame on.
func (fx *revocationFixture) transcribeAll(subject string, httpAddresses map[string]string) map[string]*transcript {
	t, token := fx.t, fx.token(subject)
	ctx := fx.as(token)
	request := &fanfarev1.SubscribeRequest{Channel: "room", Scope: "acme", Start: &fanfarev1.SubscribeRequest_Last{Last: 1}}
	subscription, err := fx.client.Subscribe(ctx, request)
	require.NoError(t, err)
	watch, err := fx.client.Watch(ctx, &fanfarev1.WatchRequest{Channel: "room"})
	require.NoError(t, err)
	session, err := fx.client.Session(ctx)
	require.NoError(t, err)
	require.NoError(t, session.Send(&fanfarev1.SessionRequest{
		Request: &fanfarev1.SessionRequest_Subscribe{Subscribe: &fanfarev1.SessionSubscribe{SubscriptionId: 1, Request: request}},
	}))
	page := &fanfarev1.ReadFramesRequest{Channel: "room", Scope: "acme"}
	readers := map[string]*transcript{
		"Subscribe": transcribe(subscription.Recv), "Watch": transcribe(watch.Recv), "Session": transcribe(session.Recv),
		"ReadFrames": transcribe(func() ([]*fanfarev1.Frame, error) {
			time.Sleep(time.Millisecond)
			response, err := fx.client.ReadFrames(ctx, page)
			if err == nil {
				page.After = response.GetNext()
			} else if status.Code(err) == codes.Unavailable {
				err = nil
			}
			return response.GetFrames(), err
		}),
	}
	for name, address := range httpAddresses {
		for _, target := range []string{"/v1/events/room/acme?last=1", "/v1/watch?channel=room&prefix="} {
			lines := bufio.NewReader(fx.get(address, target, http.Header{"Authorization": {"Bearer " + token}, "User": {subject}}).Body)
			readers[name+" "+target] = transcribe(func() (string, error) { return lines.ReadString('\n') })
		}
	}
	return readers
}

func TestPrivate_NoFrameWithOrAfterRevocation(t *testing.T) {
	parallel(t)
	// USER and FRAME are placeholders. No statements means the RPCs Revoke and Publish.
	const revoke, publish = "select fanfare.revoke('USER');", "select fanfare.publish('room', 'acme', 'FRAME');"
	const send, insert = "select fanfare.send('room', 'acme', 'FRAME');", "insert into notes values ('FRAME', 'acme');"
	const large = "select fanfare.publish('room', 'acme', 'FRAME' || repeat('x', 20000));"
	ordinary := [][]string{nil, {revoke + publish}, {publish + revoke}, {large + revoke}, {revoke, publish}, {send + revoke}, {insert + revoke}, {revoke, insert}}
	prepare := func(sql string) []string {
		return []string{"begin;" + sql, "prepare transaction 'p'", "commit prepared 'p'"}
	}
	for name, c := range map[string]struct {
		settings     []string
		sqlite       bool
		pollInterval time.Duration
		ways         [][]string
	}{
		"PostgreSQL": {ways: ordinary},
		"polling":    {pollInterval: 20 * time.Millisecond, ways: [][]string{nil, {publish + revoke}, {send + revoke}}},
		"prepared transactions": {settings: []string{"max_prepared_transactions=2"}, ways: append([][]string{
			prepare(send + revoke), prepare(insert + revoke), append(prepare(revoke), publish),
		}, ordinary...)},
		"SQLite": {sqlite: true, ways: [][]string{nil, nil, nil}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			fx := newRevocationFixture(t, c.settings...)
			fx.maxAge = time.Minute // a busy machine must not end the readers
			if c.sqlite {
				fx.sqlite = &sqlitebacklog.Config{Path: filepath.Join(t.TempDir(), "fanfare.db")}
			}
			fx.start(c.pollInterval)
			admin := clienttest.New(t, fx.replica.GRPC, clientlib.WithToken(fx.token("service:edge")))
			addresses := map[string]string{"replica": fx.replica.HTTP, "edge": fx.edge.HTTP, "handler without a session": serveEmbedded(t, admin)}
			if !c.sqlite {
				server, err := embedded.Start(t.Context(), embedded.Config{Database: fx.database, Logger: fx.logs.Logger()})
				require.NoError(t, err)
				t.Cleanup(func() { _ = server.Close() })
				addresses["embedded handler"] = serveEmbedded(t, server.Client())
			}
			conn := pgtest.Dial(t, fx.database)
			pgtest.Exec(t, conn, "create table notes (id text primary key, tenant text); select fanfare.stream_table('notes', 'room', '{tenant}', '{id}')")
			publishFrame := func(payload string) {
				clienttest.PublishFrame(t, admin, clientlib.FrameInput{Stream: clientlib.Stream{Channel: "room", Scope: "acme"}, Payload: []byte(payload)})
			}
			newest := "frame-first"
			publishFrame(newest)
			bystanders := fx.transcribeAll("bob", addresses)
			for i := range len(c.ways) * testenv.Scale(1, 30) {
				user, way := fmt.Sprint("user-", i), c.ways[i%len(c.ways)]
				readers := fx.transcribeAll(user, addresses)
				awaitText(t, readers, newest)
				awaitText(t, bystanders, newest)
				newest = fmt.Sprintf("frame-%04d", i)
				for _, sql := range way {
					pgtest.Exec(t, conn, strings.NewReplacer("USER", user, "FRAME", newest).Replace(sql))
				}
				if way == nil {
					_, err := admin.Revoke(t.Context(), user)
					require.NoError(t, err)
					publishFrame(newest)
				}
				awaitText(t, bystanders, newest)
				for name, reader := range readers {
					testenv.Eventually(t, name+" to end", func() bool {
						_, ended := reader.state()
						return ended
					})
					text, _ := reader.state()
					require.NotContains(t, text, newest, "%s after %q", name, way)
					require.Contains(t, text, "revoked", name)
				}
			}
		})
	}
}

func TestRevocation_OutlastsItsRetention(t *testing.T) {
	parallel(t)
	fx := newRevocationFixture(t)
	fx.maxAge = time.Minute
	sign := func(claims jwt.MapClaims) string {
		claims["exp"], claims["fanfare"] = time.Now().Add(time.Hour).Unix(), map[string]any{"subscribe": []any{map[string]string{"channel": "room"}}}
		token, err := jwt.NewWithClaims(jwt.SigningMethodHS256, claims).SignedString([]byte(revocationSecret))
		require.NoError(t, err)
		return token
	}
	hoursAgo := func(n time.Duration) int64 { return time.Now().Add(-n * time.Hour).Unix() }
	_, err := fx.direct.Store.Revoke(t.Context(), "alice")
	require.NoError(t, err)
	conn := pgtest.Dial(t, fx.database)
	pgtest.Exec(t, conn, "update fanfare.channel_frames set created = created - interval '49 hours'")
	pgtest.Exec(t, conn, "select fanfare._trim($1, '')", backlog.RevocationChannel) // as the janitor would
	require.Zero(t, pgtest.Query[int](t, conn, "select count(*) from fanfare.channel_frames"))

	fx.start(0)
	for _, c := range []struct {
		claims  jwt.MapClaims
		revoked bool
	}{
		{jwt.MapClaims{"sub": "alice", "iat": hoursAgo(50)}, true},
		{jwt.MapClaims{"sub": "alice", "iat": hoursAgo(48)}, false},
		{jwt.MapClaims{"sub": "alice"}, false},
		{jwt.MapClaims{"sub": "bob", "iat": hoursAgo(50)}, false},
	} {
		token, want := sign(c.claims), map[bool]int{true: http.StatusUnauthorized, false: http.StatusOK}[c.revoked]
		for _, address := range []string{fx.replica.HTTP, fx.edge.HTTP} {
			response := fx.get(address, "/v1/events?channel=room", http.Header{"Authorization": {"Bearer " + token}})
			require.NoError(t, response.Body.Close())
			require.Equal(t, want, response.StatusCode, c.claims)
		}
		_, err := fx.client.ReadFrames(fx.as(token), &fanfarev1.ReadFramesRequest{Channel: "room"})
		require.Equal(t, c.revoked, status.Code(err) == codes.Unauthenticated, "%v: %v", c.claims, err)
	}
	for _, set := range fx.sets {
		subjects, _ := set.Stats()
		require.Zero(t, subjects, "old revocations take no memory")
	}
}
