package gateway

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect"
	"github.com/stretchr/testify/require"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
)

func watchQuery(prefix string) string { return "channel=c&prefix=" + url.QueryEscape(prefix) }

// firstSet returns the scopes of the first watch's set, or the reason of its error.
func (s *eventStream) firstSet() (scopes []string) {
	defer s.close()
	for {
		event := s.next()
		var data struct {
			Stream struct{ Scope string }
			Reason string
		}
		require.NoError(s.t, json.Unmarshal([]byte(event.Data), &data))
		switch event.Type {
		case "":
			scopes = append(scopes, data.Stream.Scope)
		case "fanfare.synced":
			return scopes
		default:
			return append(scopes, data.Reason)
		}
	}
}

// Every way to watch gives a token either a refusal, or only streams to which it may subscribe.
func TestWatch_AdmitsOnlyPermittedStreams(t *testing.T) {
	t.Parallel()
	f := newAuthFixture(t)
	writer := withToken(f.newToken(t, time.Hour, auth.Permissions{Publish: []auth.Permission{{Channel: "*", Scope: "*"}}}))
	scopes := strings.Fields("% %a * _ a a% a%b a* a*b a/ a/1 a/n/1 a_ a_b ab è é é/1")
	for _, scope := range scopes {
		require.Equal(t, http.StatusOK, send(t, f.url+"/v1/publish", publishBody("c", scope, "x"), writer).status)
	}
	denied := []string{"PERMISSION_DENIED"}
	for _, tt := range []struct {
		pattern, prefix string
		want            []string
	}{
		{"*", "", scopes},
		{"*", "*", []string{"*"}},
		{"a/*", "a/", []string{"a/", "a/1", "a/n/1"}},
		{"a/*", "a/n/", []string{"a/n/1"}},
		{"a/*", "a/*", nil},
		{"a/*", "a", denied},
		{"a/*", "", denied},
		{"a/*", "A/", denied},
		{"a/1", "a/1", denied},
		{"a/", "a/", denied},
		{"", "", denied},
		{"a*b", "a*b", denied},
		{"a**", "a*", []string{"a*", "a*b"}},
		{"a**", "a", denied},
		{"a%*", "a%", []string{"a%", "a%b"}},
		{"a%*", "ab", denied},
		{"a_*", "a_", []string{"a_", "a_b"}},
		{"a_*", "ab", denied},
		{"%*", "%", []string{"%", "%a"}},
		{"é*", "é", []string{"é", "é/1"}},
		{"é*", "è", denied},
		{"é*", "e\u0301", denied},
	} {
		label := fmt.Sprintf("pattern %q, prefix %q", tt.pattern, tt.prefix)
		token := f.newToken(t, time.Hour, auth.Permissions{Subscribe: []auth.Permission{{Channel: "c", Scope: tt.pattern}, {Channel: "d", Scope: "*"}}})
		target := f.url + watchPath + "?" + watchQuery(tt.prefix)
		require.Equal(t, tt.want, openEventStream(t, http1Client, target, withToken(token)).firstSet(), label)
		require.Equal(t, tt.want, openEventStream(t, newHTTP2Client(t), target, withCookies(token)).firstSet(), label)
		require.Equal(t, tt.want, f.watchByRPC(t, rpcProtocols["gRPC"], tt.prefix, token), label)

		signed := send(t, f.url+signPath, fmt.Sprintf(`{"watches": [{"channel": "c", "prefix": %q}]}`, tt.prefix), withToken(token))
		if signed.status == http.StatusForbidden {
			require.Equal(t, denied, tt.want, label)
		} else {
			require.Equal(t, tt.want, openEventStream(t, http1Client, f.url+signed.field(t, "url").(string)).firstSet(), label)
		}
	}
}

// watchByRPC is like firstSet, for the Watch RPC.
func (f *fixture) watchByRPC(t *testing.T, protocol rpcProtocol, prefix, token string) (scopes []string) {
	request := connect.NewRequest(&fanfarev1.WatchRequest{Channel: "c", ScopePrefix: prefix})
	request.Header().Set("Authorization", "Bearer "+token)
	client := newRPCClient[fanfarev1.WatchRequest, fanfarev1.WatchResponse](t, protocol, f.url+fanfarev1.FanfareService_Watch_FullMethodName)
	stream, err := client.CallServerStream(t.Context(), request)
	require.NoError(t, err)
	defer stream.Close()
	for stream.Receive() {
		for _, change := range stream.Msg().GetChanges() {
			scopes = append(scopes, change.GetScope())
		}
		if stream.Msg().GetSynced() != nil {
			return scopes
		}
	}
	requireRPCError(t, stream.Err(), connect.CodePermissionDenied, "PERMISSION_DENIED")
	return append(scopes, "PERMISSION_DENIED")
}

func TestWatch_Credentials(t *testing.T) {
	t.Parallel()
	f := newAuthFixture(t)
	token := withToken(f.newToken(t, time.Hour, auth.Permissions{Subscribe: []auth.Permission{{Channel: "c", Scope: "room-*"}}}))
	forStream := send(t, f.url+signPath, signRequestBody, token).field(t, "url").(string)
	forWatch := send(t, f.url+signPath, `{"watches": [{"channel": "c", "prefix": "room-1"}]}`, token).field(t, "url").(string)
	for name, target := range map[string]string{
		"no credential":        watchPath + "?" + watchQuery("room-"),
		"URL of a stream":      strings.NewReplacer(eventsPath, watchPath, "scope=", "prefix=").Replace(forStream),
		"URL of a watch":       strings.NewReplacer(watchPath, eventsPath, "prefix=", "scope=").Replace(forWatch),
		"shortened prefix":     strings.Replace(forWatch, "room-1", "room-", 1),
		"prefix added to URL":  forWatch + "&" + watchQuery(""),
		"subject taken out":    strings.Replace(forWatch, "subject=ann", "subject=", 1),
		"signature is missing": strings.Replace(forWatch, "signature=", "_=", 1),
	} {
		require.Equal(t, http.StatusUnauthorized, get(t, f.url+target).status, name)
	}
	for _, body := range []string{
		`{"watches": []}`, `{"watches": [{"channel": "c"}]}`, `{"watches": [{"channel": "c", "prefix": "room-\n"}]}`,
		`{"watches": [{"channel": "c", "prefix": "room-"}], "streams": [{"channel": "c", "scope": "room-1"}]}`,
	} {
		require.Equal(t, "watches", send(t, f.url+signPath, body, token).requireJSONError(t, http.StatusBadRequest, "invalid_argument", "INVALID_FIELD").Field, body)
	}
	require.Contains(t, get(t, f.url+watchPath+"?"+strings.Repeat(watchQuery("room-")+"&", 21), token).body, "quota of 20 subscriptions")

	signed := openEventStream(t, http1Client, f.url+forWatch)
	signed.skipTo("fanfare.synced")
	f.revocations.Add("ann", time.Now().Add(time.Minute), time.Now().Add(time.Hour))
	require.Contains(t, signed.skipTo("fanfare.reconnect").Data, "TOKEN_EXPIRED")
	require.Equal(t, http.StatusUnauthorized, get(t, f.url+forWatch).status)
}

func TestWatch_OnEdgeAndOverEachProtocol(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{})
	f.publish(t, "c", "a/1", "still")
	for name, protocol := range rpcProtocols {
		require.Equal(t, []string{"a/1"}, f.watchByRPC(t, protocol, "a/", ""), name)
	}
	s := openEventStream(t, http1Client, f.startEdge(t, Config{})+watchPath+"?"+watchQuery("a/"))
	require.Contains(t, s.nextFrame(), `"still"`)
	f.publish(t, "c", "a/2", "moved")
	require.Contains(t, s.nextFrame(), `"moved"`)
	f.closeStream(t, "c", "a/1")
	require.Contains(t, s.skipTo("fanfare.removed").Data, `"a/1"`)
}
