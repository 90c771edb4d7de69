package sse_test

import (
	"fmt"
	"io"
	"net/http"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func grantUser(r *http.Request, _ []clientlib.Stream) (sse.Grant, error) {
	return sse.Grant{Subject: r.Header.Get("User")}, nil
}

func (u *upstream) report(report *fanfarev1.RevocationReport) {
	u.locked(func() {
		u.broadcastLocked(&fanfarev1.SubscribeResponse{Revocations: report, Notice: &fanfarev1.SubscribeResponse_Heartbeat{Heartbeat: &fanfarev1.Heartbeat{}}})
	})
}

func listing(subjects ...string) *fanfarev1.RevocationReport {
	report := &fanfarev1.RevocationReport{}
	for _, subject := range subjects {
		report.Listed = append(report.Listed, &fanfarev1.Revocation{Subject: subject, Created: timestamppb.Now()})
	}
	return report
}

// expectRevoked asserts that the response ends because of a revocation, and returns its delay.
func (b *browser) expectRevoked() time.Duration {
	b.t.Helper()
	data := b.next().data
	require.Equal(b.t, fmt.Sprintf(`{"reason":"TOKEN_EXPIRED","retry_in_ms":%d,"metadata":{"revoked":"true"}}`, b.parser.retry.Milliseconds()), data)
	b.expectEnd()
	return b.parser.retry
}

func TestRevocation_EndsResponsesThatItMayConcern(t *testing.T) {
	for name, c := range map[string]struct {
		report func() *fanfarev1.RevocationReport
		// Each of these is how the user's response ends, or empty.
		alice, bob, unnamed string
	}{
		"listed":   {func() *fanfarev1.RevocationReport { return listing("alice") }, `"revoked":"true"`, "", "MAX_CALL_AGE"},
		"unlisted": {func() *fanfarev1.RevocationReport { return &fanfarev1.RevocationReport{Incomplete: true} }, "MAX_CALL_AGE", "MAX_CALL_AGE", "MAX_CALL_AGE"},
		"during an interruption": {func() *fanfarev1.RevocationReport {
			return &fanfarev1.RevocationReport{Incomplete: true, Newest: timestamppb.New(time.Now().Add(-5 * time.Second))}
		}, "MAX_CALL_AGE", "MAX_CALL_AGE", "MAX_CALL_AGE"},
		"before the requests": {func() *fanfarev1.RevocationReport {
			return &fanfarev1.RevocationReport{Incomplete: true, Newest: timestamppb.New(time.Now().Add(-15 * time.Second))}
		}, "", "", ""},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, u := newFakeFixture(t, sse.Config{Authorize: grantUser})
				ends := map[*browser]string{}
				for user, end := range map[string]string{"alice": c.alice, "bob": c.bob, "": c.unnamed} {
					ends[f.openCaughtUp(streamPath, "User", user)] = end
				}
				time.Sleep(10 * time.Second)
				u.report(c.report())
				u.publish(1)
				for b, end := range ends {
					e := b.next()
					require.Equal(t, end != "", e.kind == "fanfare.reconnect", e)
					require.Contains(t, e.data, end)
				}
			})
		})
	}
}

func TestRevocation_DuringAuthorizeAndRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		report, duringAuthorize := listing("alice"), func() {}
		f, u := newFakeFixture(t, sse.Config{Authorize: func(r *http.Request, streams []clientlib.Stream) (sse.Grant, error) {
			duringAuthorize()
			return grantUser(r, streams)
		}})
		f.openCaughtUp(streamPath, "User", "bob")
		duringAuthorize = func() {
			u.report(report)
			time.Sleep(2 * time.Second)
		}
		f.open(streamPath, "User", "alice").expectRevoked()

		// Another RPC reports the same revocation late.
		alice := f.openCaughtUp(streamPath, "User", "alice")
		u.report(report)
		u.publish(1)
		require.NotEqual(t, "fanfare.reconnect", alice.next().kind)
	})
}

func TestRevocation_SweepsAtBoundedRate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		var readers sync.WaitGroup
		open := func(n int) {
			for range n {
				b := f.openCaughtUp(streamPath)
				readers.Go(func() { _, _ = io.Copy(io.Discard, b.response.Body) })
			}
			time.Sleep(time.Millisecond)
		}
		openAfter := func(d time.Duration) int {
			time.Sleep(d)
			return f.statsWhenIdle().Connections
		}
		open(750)
		u.report(listing("alice"))
		require.Equal(t, 250, openAfter(0))
		require.Equal(t, 125, openAfter(250*time.Millisecond))
		open(1)
		u.report(listing("bob"))
		require.Equal(t, 1, openAfter(5*time.Second), "the next sweep waits")
		require.Zero(t, openAfter(250*time.Millisecond))
		readers.Wait()
	})
}

func TestRevocation_SpreadsOnlyMassReconnects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{Authorize: grantUser, Retry: 200 * time.Millisecond})
		revoke := func(users int) (delays []time.Duration) {
			var browsers []*browser
			var subjects []string
			for i := range users {
				subjects = append(subjects, fmt.Sprint(users, "-", i))
				browsers = append(browsers, f.openCaughtUp(streamPath, "User", subjects[i]))
			}
			u.report(listing(subjects...))
			for _, b := range browsers {
				delays = append(delays, b.expectRevoked())
			}
			return delays
		}
		require.InDelta(t, 1725, slices.Max(revoke(400)).Milliseconds(), 125, "a second, three times Retry, and jitter")
		time.Sleep(time.Second)
		require.Less(t, revoke(1)[0], 1250*time.Millisecond)
	})
}

func TestConn_ChecksGrantAfterTakingFrames(t *testing.T) {
	for change, want := range map[string]string{"revoked": "TOKEN_EXPIRED", "behind": "UNAVAILABLE", "stale": ""} {
		synctest.Test(t, func(t *testing.T) {
			var revoke func(time.Duration)
			armed, changed := false, false
			f, u := newFakeFixture(t, sse.Config{Authorize: func(*http.Request, []clientlib.Stream) (sse.Grant, error) {
				return sse.Grant{
					Watch: func(r func(time.Duration)) func() { revoke = r; return func() {} },
					// The grant changes just after the check that precedes the taking of frames.
					Paused: func() (paused bool) {
						paused, changed = changed, armed
						return paused
					},
					Behind: func() bool {
						if changed && change == "revoked" {
							revoke(0)
						}
						return changed && change == "behind"
					},
				}, nil
			}})
			b := f.openCaughtUp(streamPath)
			synctest.Wait()
			armed = true
			u.publish(1)
			if want != "" {
				require.Contains(t, b.next().data, want)
				return
			}
			b.expect("1-1")
			require.Regexp(t, `^fanfare.status .*"listening":false`, b.next().String())
		})
	}
}
