package gateway

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/auth"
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
		"channel=fanfare.feed&scope=c&member=ann&join=":          "join",
	} {
		problem := get(t, edge+eventsPath+"?"+query).requireJSONError(t, http.StatusBadRequest, "invalid_argument", "INVALID_FIELD")
		require.Equal(t, field, problem.Field, query)
	}
	get(t, edge+presencePath).requireJSONError(t, http.StatusBadRequest, "invalid_argument", "INVALID_FIELD")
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
