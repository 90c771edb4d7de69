package sse_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

const perStreamPath = "/v1/events?per_stream=true"

// readByIndex reads n events and returns a summary of each stream's events.
func (b *browser) readByIndex(n int) map[int]string {
	b.t.Helper()
	got := map[int]string{}
	for range n {
		e, err := b.parser.next()
		require.NoError(b.t, err, got)
		var data struct {
			Index                            *int
			Payload, Position, Reason, Field string
		}
		require.NoError(b.t, json.Unmarshal([]byte(e.data), &data))
		require.NotNil(b.t, data.Index, e)
		summary := strings.TrimPrefix(e.kind, "fanfare.") + ":" + data.Position + data.Reason + data.Field
		if e.kind == "message" {
			summary = strings.TrimRight(data.Payload, "x")
		}
		got[*data.Index] = strings.TrimSpace(got[*data.Index] + " " + summary)
	}
	return got
}

func TestPerStream_Starts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, server := newFakeFixture(t, sse.Config{})
		server.publish(2)
		server.publishPadded(1, 20<<10) // large events are written separately
		target := perStreamPath + strings.Repeat("&stream=orders/1", 4) + "&from=live&after.1=1-1&last.2=1&from.3=oldest"
		b := f.open(target)
		require.Equal(t, map[int]string{
			0: "subscribed:1-3 caught_up:1-3",
			1: "subscribed:1-1 1-2 1-3 caught_up:1-3",
			2: "subscribed:1-2 1-3 caught_up:1-3",
			3: "subscribed:1-0 1-1 1-2 1-3 caught_up:1-3",
		}, b.readByIndex(14))
		server.closeStream()
		require.Equal(t, map[int]string{0: "closed:", 1: "closed:", 2: "closed:", 3: "closed:"}, b.readByIndex(4))
		b.expectEnd()

		for _, id := range []string{"1-3", "1-3.sealed"} { // without per_stream, these get 204
			b = f.open(streamPath+"?per_stream=true&after.0=1-1", "Last-Event-ID", id)
			require.Equal(t, map[int]string{0: "subscribed:1-3"}, b.readByIndex(1))
			b.await("fanfare.closed")
			b.expectEnd()
		}
	})
}

func TestPerStream_Authorize(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var begun atomic.Int32
		f, server := newFakeFixture(t, sse.Config{Heartbeat: time.Second, Authorize: func(_ *http.Request, streams []clientlib.Stream) (sse.Grant, error) {
			has := func(channel string) bool { return slices.Contains(streams, clientlib.Stream{Channel: channel}) }
			switch {
			case has("secret"), has("either") && has("or"):
				return sse.Grant{}, &sse.Rejection{Status: http.StatusForbidden, Reason: "CUSTOM"}
			case has("login"), streams[0].Channel == "":
				return sse.Grant{}, &sse.Rejection{Status: http.StatusUnauthorized}
			}
			return sse.Grant{Expires: time.Now().Add(1500 * time.Millisecond), Begin: func() (func(), error) {
				begun.Add(int32(len(streams)))
				return func() {}, nil
			}}, nil
		}})
		b := f.open(perStreamPath + "&heartbeat=event&stream=/&stream=secret/&stream=a/&stream=a/&stream=a/&after.4=x&stream=a/&join.5=")
		require.Equal(t, map[int]string{
			0: "error:INVALID_FIELDchannel", 1: "error:PERMISSION_DENIED", 2: "subscribed:0-0", 3: "subscribed:0-0",
			4: "error:INVALID_FIELDafter.4", 5: "error:PERMISSION_DENIED",
		}, b.readByIndex(6))
		require.EqualValues(t, 3, begun.Load())
		require.Contains(t, b.next().data, `"expires_in_ms":1500`)
		b.readByIndex(2)
		server.publish(1)
		require.Equal(t, map[int]string{2: "1-1", 3: "1-1"}, b.readByIndex(2))
		require.Contains(t, b.next().data, `"expires_in_ms":500`)
		b.await("TOKEN_EXPIRED")

		for _, stream := range []string{"secret/", "/"} {
			b = f.open(perStreamPath + "&stream=" + stream)
			require.Equal(t, "fanfare.error", b.next().kind)
			b.expectEnd()
		}
		require.Equal(t, 403, f.status("/v1/events?stream=a/&stream=secret/"))
		require.Equal(t, 403, f.status(perStreamPath+"&stream=either/&stream=or/"), "allowed separately, but not together")
		require.Equal(t, 401, f.status(perStreamPath+"&stream=secret/&stream=login/"))
	})
}

// fakePresence allows every join and serves as its membership.
type fakePresence struct {
	wake       func()
	full, left atomic.Bool
}

func (p *fakePresence) Authorize(sse.Join) error { return nil }
func (p *fakePresence) Leave()                   { p.left.Store(true) }

func (p *fakePresence) Join(_ sse.Join, wake func()) (sse.Membership, error) {
	p.wake = wake
	return p, nil
}

func (p *fakePresence) Status() (bool, error) {
	if p.full.Load() {
		return false, &clientlib.Error{Reason: clientlib.ReasonLimitReached}
	}
	return true, nil
}

func TestPerStream_Failures(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		presence := &fakePresence{}
		f, server := newFakeFixture(t, sse.Config{MaxRelays: 3, Authorize: func(*http.Request, []clientlib.Stream) (sse.Grant, error) {
			return sse.Grant{Presence: presence}, nil
		}})
		server.holdSubscribesMatching(func(r *fanfarev1.SubscribeRequest) bool { return r.GetChannel() == "slow" })
		b := f.open(perStreamPath + "&stream=a/&stream=room/&join.1=&stream=slow/&stream=excess/")
		require.Equal(t, map[int]string{
			0: "subscribed:0-0 caught_up:0-0", 1: "subscribed:0-0 caught_up:0-0", 2: "error:UNAVAILABLE", 3: "error:LIMIT_REACHED",
		}, b.readByIndex(6))

		synctest.Wait()
		presence.full.Store(true)
		presence.wake()
		require.Equal(t, map[int]string{1: "error:LIMIT_REACHED"}, b.readByIndex(1))
		require.True(t, presence.left.Load())
		require.Equal(t, 1, f.statsWhenIdle().Streams)
		server.publish(1)
		require.Equal(t, map[int]string{0: "1-1"}, b.readByIndex(1))

		server.refuse()
		require.Equal(t, map[int]string{0: "error:UNAVAILABLE"}, b.readByIndex(1))
		b.expectEnd()
		f.open(perStreamPath+"&stream=slow/").expectReconnect("UNAVAILABLE", "")
	})
}

func TestPerStream_ReplacementGetsOnlyNewEphemeralFrames(t *testing.T) {
	for name, c := range map[string]struct {
		relayBytes   int
		otherHandler bool
	}{"cached start": {}, "replayed start": {relayBytes: 1000}, "another handler": {otherHandler: true}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, server := newFakeFixture(t, sse.Config{RelayBytes: c.relayBytes})
				old := f.openCaughtUp(streamPath)
				server.publish(1)
				server.publishEphemeral()
				server.publish(5)
				server.publishEphemeral()
				old.await("2 after 1-6")
				if c.otherHandler {
					f = serveOn(t, newPipeListener(), f.client, sse.Config{})
				}
				b := f.open(streamPath + "?per_stream=true&after.0=1-1")
				old.disconnect()
				server.publishEphemeral()
				b.await("3 after 1-6")
				require.Equal(t, 1, strings.Count(fmt.Sprint(b.seen), `"ephemeral":true`))
				require.Equal(t, 5, strings.Count(fmt.Sprint(b.seen), `"payload":"1-`))
				require.Zero(t, b.countEphemeralGaps())
			})
		})
	}
}

// A client that has missed every ephemeral frame needs the flag to report a gap.
func TestPerStream_ReportsEphemeralStream(t *testing.T) {
	for _, ephemeral := range []bool{false, true} {
		f, u := newFakeFixture(t, sse.Config{})
		u.publish(1)
		if ephemeral {
			u.publishEphemeral()
		}
		subscribed := f.openCaughtUp(streamPath + "?per_stream=true").subscribed[0]
		require.Equal(t, ephemeral, strings.Contains(subscribed, `"ephemeral":true`), subscribed)
	}
}
