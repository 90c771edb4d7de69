package gateway

import (
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/sqlitebacklog"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/internal/presence"
)

func (r response) requireMembers(t *testing.T, want string) {
	t.Helper()
	require.Equal(t, want, fmt.Sprint(r.field(t, "members")))
}

func TestPresence_ReplicaAndEdge(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{})
	edge := f.startEdge(t, Config{})
	const lobby = presencePath + "?channel=chat&scope=lobby"
	require.JSONEq(t, get(t, f.url+lobby).body, get(t, edge+lobby).body)

	ann := openEventStream(t, http1Client, f.url+"/v1/events/fanfare.presence.chat/lobby?join=&member=ann")
	require.JSONEq(t, `{"joined": [{"name": "ann", "info": ""}], "updated": [], "left": [], "count": 1}`, ann.nextFrame())
	openEventStream(t, http1Client, edge+"/v1/events?stream=news/&stream=chat/lobby&join.1=hi&member=bo")
	get(t, edge+lobby).requireMembers(t, "[map[info: name:ann] map[info:hi name:bo]]")
	require.JSONEq(t, get(t, f.url+lobby).body, get(t, edge+lobby).body)
	get(t, edge+presencePath+"?channel=news").requireMembers(t, "[]")
	require.Contains(t, ann.nextFrame(), `"bo"`)

	for query, field := range map[string]string{
		"channel=c&join=":                                        "member",
		"channel=c&member=ann":                                   "member",
		"channel=c&join=&member=ann&member=bo":                   "member",
		"channel=c&member=ann&join.1=":                           "join",
		"channel=c&member=ann&join.00=":                          "join",
		"channel=c&member=ann&join=" + strings.Repeat("x", 1025): "join",
		"channel=fanfare.presence.&scope=1&join=x&member=bob":    "channel",
		"channel=fanfare.feed&scope=c&member=ann&join=":          "join",
	} {
		problem := get(t, edge+eventsPath+"?"+query).requireJSONError(t, http.StatusBadRequest, "invalid_argument", "INVALID_FIELD")
		require.Equal(t, field, problem.Field, query)
	}
	get(t, edge+presencePath).requireJSONError(t, http.StatusBadRequest, "invalid_argument", "INVALID_FIELD")
}

func TestPresence_JoinThatTheDatabaseRejects(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "fanfare.db")
	store, err := sqlitebacklog.Open(t.Context(), sqlitebacklog.Config{Path: path})
	require.NoError(t, err)
	store.Close()
	db, err := sql.Open("sqlite", path)
	require.NoError(t, err)
	_, err = db.Exec(`create trigger broken before insert on members when new.member = 'bad' begin select raise(abort, 'no'); end`)
	require.NoError(t, errors.Join(err, db.Close()))

	f := newFixtureWithDB(t, path, Config{})
	for _, url := range []string{f.url, f.startEdge(t, Config{})} {
		const join = "/v1/events/chat/lobby?join=&member="
		require.Equal(t, "join", get(t, url+join+"bad").requireJSONError(t, http.StatusBadRequest, "invalid_argument", "INVALID_FIELD").Field)
		openEventStream(t, http1Client, url+join+"ann")
		get(t, url+presencePath+"?channel=chat&scope=lobby").requireMembers(t, "[map[info: name:ann]]")
	}
}

func TestPresence_FullStream(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{})
	store := presence.RemoteStore{Conn: f.conn}
	var changes []backlog.PresenceChange
	for i := range backlog.MaxMembers {
		changes = append(changes, backlog.PresenceChange{Stream: backlog.StreamName{Channel: "c"}, Member: backlog.Member{Name: fmt.Sprint(i)}})
	}
	batch := backlog.PresenceBatch{Holder: 1}
	for batch.Changes = range slices.Chunk(changes, backlog.MaxPresenceChanges) {
		batch.Sequence++
		_, err := store.ReportPresence(t.Context(), batch)
		require.NoError(t, err)
	}
	_, err := store.ReportPresence(t.Context(), batch)
	require.ErrorIs(t, err, backlog.ErrBatchOutOfOrder)

	for _, url := range []string{f.url, f.startEdge(t, Config{})} {
		event := openEventStream(t, http1Client, url+"/v1/events/c/?join=&member=late").next()
		require.Equal(t, "fanfare.reconnect", event.Type)
		require.Contains(t, event.Data, "LIMIT_REACHED")
		require.Equal(t, "fanfare.subscribed", openEventStream(t, http1Client, url+"/v1/events/c/?join=&member=7").next().Type)
	}
}

func TestPresence_Credentials(t *testing.T) {
	t.Parallel()
	f := newAuthFixture(t)
	const events, members = "/v1/events/c/room-1", presencePath + "?channel=c&scope=room-1"
	cookie := withCookies(f.newToken(t, time.Hour, auth.Permissions{Subscribe: subscribePermissions.Subscribe, Presence: subscribePermissions.Subscribe}))
	sign := func(channel, join string, option requestOption) response {
		return send(t, f.url+signPath, fmt.Sprintf(`{"streams": [{"channel": %q, "scope": "room-1", "join": %s}]}`, channel, join), option)
	}

	openEventStream(t, http1Client, f.url+events+"?join=cookie", cookie)
	get(t, f.url+members, cookie).requireMembers(t, "[map[info:cookie name:ann]]")
	joining := sign("fanfare.presence.c", `"signed"`, cookie).field(t, "url").(string)
	openEventStream(t, http1Client, f.url+joining)
	get(t, f.url+strings.Replace(joining, eventsPath, presencePath, 1)).requireMembers(t, "[map[info:signed name:ann]]")

	reading, reader := sign("c", "null", cookie).field(t, "url").(string), withCookies(f.readerToken)
	for name, c := range map[string]struct {
		got  response
		want int
	}{
		"join without permission":     {get(t, f.url+events+"?join=", reader), 403},
		"members without permission":  {get(t, f.url+members, reader), 403},
		"members without credentials": {get(t, f.url+members), 401},
		"sign without permission":     {sign("c", `""`, reader), 403},
		"sign invalid info":           {sign("c", `"\u0000"`, cookie), 400},
		"another name":                {get(t, f.url+events+"?join=&member=bo", cookie), 400},
		"join added to a signed URL":  {get(t, f.url+reading+"&join=&member=bo"), 401},
		"name changed in signed URL":  {get(t, f.url+strings.Replace(joining, "member=ann", "member=bo", 1)), 401},
		"info changed in signed URL":  {get(t, f.url+strings.Replace(joining, "=signed", "=other", 1)), 401},
		"URL signed for the frames":   {get(t, f.url+strings.Replace(reading, eventsPath, presencePath, 1)), 401},
	} {
		require.Equal(t, c.want, c.got.status, name)
	}
}

func TestPresence_NavigationCannotJoin(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{})
	for _, navigation := range []requestOption{withHeader("Sec-Fetch-Mode", "navigate"), withHeader("Upgrade-Insecure-Requests", "1")} {
		for query, want := range map[string]int{"": 200, "member=a&join=": 403, "member=a&join.0=x": 403, "member=a&join=x&per_stream=true": 403} {
			response := roundTrip(t, http1Client, f.url+"/v1/events/c/s?"+query, "", navigation)
			response.Body.Close()
			require.Equal(t, want, response.StatusCode, query)
		}
	}
	get(t, f.url+presencePath+"?channel=c&scope=s").requireMembers(t, "[]")
}

// At this rate, one join uses up the burst, and a page's joins take 50 seconds to repay.
func TestPresence_JoinsCountTowardPublishRate(t *testing.T) {
	t.Parallel()
	auths := newAuthFixture(t)
	verifier, err := auth.NewVerifier(t.Context(), auth.Config{Keys: []auth.Key{auths.key}})
	require.NoError(t, err)
	url := newFixture(t, Config{}).startEdge(t, Config{Verifier: verifier, Quotas: limits.NewQuotas(limits.Quota{PublishRate: 128 << 10})})
	url += eventsPath + "?join="
	for i := range 50 {
		url += fmt.Sprint("&stream=c/", i)
	}
	all := []auth.Permission{{Channel: "*", Scope: "*"}}
	token := withToken(auths.newToken(t, time.Hour, auth.Permissions{Subscribe: all, Presence: all}))
	require.Equal(t, "fanfare.subscribed", openEventStream(t, http1Client, url, token).next().Type)
	require.Contains(t, openEventStream(t, http1Client, url, token).next().Data, "LIMIT_REACHED")
}

func TestPresence_InvalidSubject(t *testing.T) {
	t.Parallel()
	f := newAuthFixture(t)
	permissions := auth.Permissions{Subscribe: subscribePermissions.Subscribe, Presence: subscribePermissions.Subscribe}
	token, err := auth.Sign(f.key, auth.Grant{Subject: strings.Repeat("x", 256), Lifetime: time.Hour, Permissions: permissions})
	require.NoError(t, err)
	problem := get(t, f.url+"/v1/events/c/room-1?join=", withToken(token)).requireJSONError(t, http.StatusBadRequest, "invalid_argument", "INVALID_FIELD")
	require.Equal(t, "join", problem.Field)
	require.Contains(t, problem.Message, `"sub"`)
}

func TestPerStream_Credentials(t *testing.T) {
	t.Parallel()
	f := newAuthFixture(t)
	const events, room = eventsPath + "?per_stream=true", "&stream=c/room-1"
	s := openEventStream(t, http1Client, f.url+events+room+"&stream=c/room-2"+room+"&join.2=&stream=fanfare.presence.c/room-1&stream=fanfare.revocations/", withCookies(f.readerToken))
	for _, want := range []string{`"position":"0-0","index":0`, `DENIED","index":1`, `DENIED","index":2`, `DENIED","index":3`, `"field":"channel","index":4`} {
		require.Contains(t, s.next().Data, want)
	}
	require.Equal(t, http.StatusUnauthorized, get(t, f.url+events+room).status)
	require.Contains(t, get(t, f.url+events+strings.Repeat(room, 21), withToken(f.readerToken)).body, "quota of 20 subscriptions")

	member := f.newToken(t, time.Hour, auth.Permissions{Subscribe: subscribePermissions.Subscribe, Presence: subscribePermissions.Subscribe})
	const body = `{"streams": [{"channel": "fanfare.presence.c", "scope": "room-1"}, {"channel": "c", "scope": "room-1"}, {"channel": "c", "scope": "room-1", "join": ""}]}`
	signed := send(t, f.url+signPath, body, withToken(member)).field(t, "url").(string)
	s = openEventStream(t, http1Client, f.url+signed+"&per_stream=true&from.1=live")
	for i, channel := range []string{"fanfare.presence.c", "c", "c"} {
		require.Regexp(t, fmt.Sprintf(`"channel":%q.*"position".*"index":%d`, channel, i), s.next().Data)
	}
}

func TestPerStream_ReplacingConnections(t *testing.T) {
	t.Parallel()
	auths := newAuthFixture(t)
	verifier, err := auth.NewVerifier(t.Context(), auth.Config{Keys: []auth.Key{auths.key}})
	require.NoError(t, err)
	f := newFixture(t, Config{})
	var edges []string
	for range 2 {
		// A fast machine makes more joins than the default rate allows.
		edges = append(edges, f.startEdge(t, Config{Verifier: verifier, Quotas: limits.NewQuotas(limits.Quota{PublishRate: 1 << 30})}))
	}
	all := []auth.Permission{{Channel: "*", Scope: "*"}}
	token := withToken(auths.newToken(t, time.Hour, auth.Permissions{Subscribe: append(all, auth.Permission{Channel: "fanfare.feed", Scope: "c"}), Presence: all}))
	watcher := openEventStream(t, http1Client, f.url+"/v1/events/fanfare.presence.c/lobby")

	closeOld := func() {}
	for i := range 100 {
		s := openEventStream(t, http1Client, fmt.Sprintf("%s%s?per_stream=true&stream=c/lobby&stream=c/%d&join=here", edges[i/2%2], eventsPath, i), token)
		require.Equal(t, []string{"fanfare.subscribed", "fanfare.subscribed"}, []string{s.next().Type, s.next().Type})
		closeOld()
		closeOld = s.close
	}
	require.Equal(t, "fanfare.subscribed", openEventStream(t, http1Client, f.url+"/v1/events/c/lobby?join=&member=marker").next().Type)
	require.Contains(t, watcher.nextFrame(), `"ann"`)
	require.Contains(t, watcher.nextFrame(), `"marker"`)

	s := openEventStream(t, http1Client, edges[0]+eventsPath+"?per_stream=true&stream=fanfare.feed/c&stream=c/lobby", token)
	require.Equal(t, "fanfare.subscribed", s.next().Type)
	require.Regexp(t, `feed is disabled.*INVALID_FIELD.*"index":0`, s.next().Data)
}
