package sse_test

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// maxStarts and maxIdentityStarts are the documented limits on the streams that start at a time.
const maxStarts, maxIdentityStarts = 500, 50

// withUsers takes the identity from the query parameter "user".
func withUsers(config sse.Config) sse.Config {
	config.Parameters = []string{"user"}
	config.Authorize = func(r *http.Request, _ []clientlib.Stream) (sse.Grant, error) {
		return sse.Grant{Identity: r.URL.Query().Get("user"), Presence: stalledPresence{}}, nil
	}
	return config
}

// stalledPresence never confirms a join.
type stalledPresence struct{}

func (stalledPresence) Authorize(sse.Join) error                        { return nil }
func (p stalledPresence) Join(sse.Join, func()) (sse.Membership, error) { return p, nil }
func (stalledPresence) Status() (bool, error)                           { return false, nil }
func (stalledPresence) Leave()                                          {}

// crowd sends n requests and never reads the responses. Each "#" in target is the request's number.
func (f *fixture) crowd(n int, target string) {
	for i := range n {
		f.rawGet(strings.ReplaceAll(target, "#", fmt.Sprint(i)), "HTTP/1.1")
	}
	synctest.Wait()
}

func inChannel(channel string) func(*fanfarev1.SubscribeRequest) bool {
	return func(r *fanfarev1.SubscribeRequest) bool { return r.GetChannel() == channel }
}

func TestAdmission_LimitsStarts(t *testing.T) {
	for user, limit := range map[string]int{"": maxStarts, "alice": maxIdentityStarts, "user#": maxStarts} {
		synctest.Test(t, func(t *testing.T) {
			f, u := newFakeFixture(t, withUsers(sse.Config{}))
			u.holdSubscribes(true)
			f.crowd(300, "/v1/events?stream=a/#&stream=b/#&user="+user)
			require.Equal(t, limit, u.subscriptions())
			u.holdSubscribes(false)
			require.Equal(t, 600, u.subscriptions(), "a response that is not being read must hold no places")
		})
	}
}

func TestAdmission_TimeoutStartsAfterWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{}, func(s *http.Server) { s.WriteTimeout, s.Protocols = time.Second, protocols(true, true) })
		f.http.Transport.(*http.Transport).Protocols = protocols(false, true)
		u.holdSubscribes(true)
		f.crowd(maxStarts, "/v1/events/a/#")
		time.AfterFunc(15*time.Second, func() { u.holdSubscribes(false) })
		f.openCaughtUp(streamPath)
	})
}

func TestAdmission_EndsWait(t *testing.T) {
	for _, tt := range []struct {
		reason string
		after  time.Duration
		grant  sse.Grant
	}{
		{"UNAVAILABLE", 30 * time.Second, sse.Grant{}},
		{"DRAINING", time.Second, sse.Grant{}},
		{"TOKEN_EXPIRED", time.Second, sse.Grant{Watch: func(revoke func(time.Duration)) func() {
			time.AfterFunc(time.Second, func() { revoke(0) })
			return func() {}
		}}},
	} {
		synctest.Test(t, func(t *testing.T) {
			f, u := newFakeFixture(t, sse.Config{SubscribeTimeout: time.Hour, Authorize: func(r *http.Request, _ []clientlib.Stream) (sse.Grant, error) {
				if r.URL.Path == streamPath {
					return tt.grant, nil
				}
				return sse.Grant{}, nil
			}})
			u.holdSubscribesMatching(inChannel("a"))
			f.crowd(maxStarts, "/v1/events/a/#")
			if tt.reason == "DRAINING" {
				ctx, cancel := context.WithCancel(t.Context())
				cancel()
				time.AfterFunc(time.Second, func() { f.Drain(ctx) })
			}
			start := time.Now()
			if b := f.open(streamPath, "Last-Event-ID", "1-1"); tt.grant.Watch == nil {
				b.expectReconnect(tt.reason, "1-1")
			} else {
				b.expectRevoked()
				require.Equal(t, "1-1", b.lastEventID())
			}
			require.Equal(t, tt.after, time.Since(start))
		})
	}
}

func TestAdmission_LimitsStartsAgainAfterRelayCatchesUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, withUsers(sse.Config{}))
		f.openCaughtUp("/v1/events/a/0?from=live")
		u.setDeliveryPaused(true)
		u.publish(1)
		f.crowd(1, "/v1/events/a/0?from=live")
		u.setDeliveryPaused(false)
		synctest.Wait()

		u.holdSubscribes(true)
		f.crowd(maxIdentityStarts, "/v1/events/a/0?user=alice")
		before := u.subscriptions()
		f.crowd(1, "/v1/events/b/0?user=alice")
		require.Equal(t, before, u.subscriptions(), "the last request must wait for a place")
	})
}

func TestAdmission_StalledStartsDoNotDelayOthers(t *testing.T) {
	for name, stall := range map[string]func(*fixture, *upstream){
		"one identity": func(f *fixture, u *upstream) {
			u.holdSubscribesMatching(inChannel("a"))
			f.crowd(2*maxStarts, "/v1/events/a/#?user=greedy")
		},
		"identities without replay memory": func(f *fixture, u *upstream) {
			for i := range maxStarts / maxIdentityStarts {
				f.crowd(1, fmt.Sprint("/v1/events/a/0?user=", i))
				f.crowd(maxIdentityStarts, fmt.Sprint("/v1/events/a/0?last=2&user=", i))
			}
		},
		"joins": func(f *fixture, _ *upstream) {
			f.crowd(maxStarts, "/v1/events?stream=a/0&stream=b/0&from=live&join.0=&user=#")
		},
		"refused relay": func(f *fixture, u *upstream) {
			u.refuseSubscribesMatching(inChannel("a"))
			f.crowd(2*maxStarts, "/v1/events/a/0?user=#")
		},
		"refused confirmation": func(f *fixture, u *upstream) {
			f.openCaughtUp("/v1/events/a/0?from=live")
			u.refuseSubscribesMatching(inChannel("a"))
			f.crowd(2*maxStarts, "/v1/events/a/0?user=#")
		},
		"lagging relay": func(f *fixture, u *upstream) {
			f.openCaughtUp("/v1/events/a/0?from=live")
			u.setDeliveryPaused(true)
			u.publish(1)
			f.crowd(2*maxStarts, "/v1/events/a/0?user=#")
		},
		"refused page": func(f *fixture, u *upstream) {
			u.refuseSubscribesMatching(isPageRead)
			f.crowd(2*maxStarts, "/v1/events/a/0?user=#")
		},
		"refused stream of the same identity": func(f *fixture, u *upstream) {
			u.refuseSubscribesMatching(inChannel("a"))
			f.crowd(2*maxIdentityStarts, "/v1/events/a/0?user=other")
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, u := newFakeFixture(t, withUsers(sse.Config{MaxReplayBytes: 100 << 10, RelayBytes: 1}))
				u.publishPadded(3, 60<<10)
				stall(f, u)
				start := time.Now()
				f.openCaughtUp(streamPath + "?from=live&user=other")
				require.Less(t, time.Since(start), 100*time.Millisecond)
			})
		})
	}
}

func TestAdmission_CanceledWaitReturnsShare(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, withUsers(sse.Config{}))
		f.openCaughtUp(streamPath + "?user=alice") // keeps the share in use
		u.holdSubscribesMatching(inChannel("a"))
		f.crowd(maxStarts, "/v1/events/a/#")
		for range maxIdentityStarts {
			conn := f.rawGet(streamPath+"?user=alice", "HTTP/1.1")
			synctest.Wait()
			require.NoError(t, conn.Close())
		}
		synctest.Wait()
		u.holdSubscribes(false)
		f.openCaughtUp(streamPath + "?user=alice")
	})
}

func TestAdmission_ShareLimitsIdentityWithoutReplayMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, withUsers(sse.Config{MaxReplayBytes: 100 << 10, RelayBytes: 1}))
		u.publishPadded(3, 60<<10)
		f.crowd(1, "/v1/events/first/0?user=alice")
		f.crowd(2*maxIdentityStarts, "/v1/events/a/#?user=alice")
		require.Equal(t, 1+maxIdentityStarts, f.Stats().Streams)
	})
}
