package service

import (
	"fmt"
	"math"
	"math/rand/v2"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"
	"unsafe"
	"weak"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/internal/hub"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestSession_ProtocolErrorEndsCall(t *testing.T) {
	t.Parallel()
	name := backlog.StreamName{Channel: "c"}
	for desc, test := range map[string]struct {
		request *fanfarev1.SessionRequest
		field   string
	}{
		"empty request": {&fanfarev1.SessionRequest{}, "request"},
		"subscribe with ID 0": {&fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Subscribe{
			Subscribe: &fanfarev1.SessionSubscribe{Request: &fanfarev1.SubscribeRequest{Channel: "c"}},
		}}, "subscribe.subscription_id"},
		"unsubscribe with ID 0": {&fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Unsubscribe{}}, "unsubscribe.subscription_id"},
		"credit with ID 0": {&fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Credit{
			Credit: &fanfarev1.SessionCredit{Bytes: 1},
		}}, "credit.subscription_id"},
		"duplicate ID": {&fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Subscribe{
			Subscribe: &fanfarev1.SessionSubscribe{SubscriptionId: 1, Request: &fanfarev1.SubscribeRequest{Channel: "other"}},
		}}, "subscribe.subscription_id"},
	} {
		t.Run(desc, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				fx := newFixture(t, nil)
				s := fx.startSession(newConn())
				s.subscribe(1, name)
				s.readAll()
				s.requests <- test.request
				requireInvalidField(t, s.requireEndsAfter(0), test.field)
				s.readAll()
				fx.requireUsedSlots(0)
				require.Zero(t, fx.hub.Subscribers(name))
			})
		})
	}
}

func TestSession_SurvivesRejectedSubscription(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		name := backlog.StreamName{Channel: "c"}
		s := fx.startSession(newConn())
		s.subscribe(1, name)
		validRequest := &fanfarev1.SubscribeRequest{Channel: "c"}
		for _, tt := range []struct {
			request *fanfarev1.SessionSubscribe
			field   string
		}{
			{&fanfarev1.SessionSubscribe{}, "request"},
			{&fanfarev1.SessionSubscribe{Request: &fanfarev1.SubscribeRequest{}}, "request.channel"},
			{&fanfarev1.SessionSubscribe{Request: &fanfarev1.SubscribeRequest{Channel: "c", Scope: strings.Repeat("x", 256)}}, "request.scope"},
			{&fanfarev1.SessionSubscribe{Request: &fanfarev1.SubscribeRequest{Channel: "c\x00"}}, "request.channel"},
			{&fanfarev1.SessionSubscribe{Request: &fanfarev1.SubscribeRequest{Channel: "c", Start: &fanfarev1.SubscribeRequest_Live{}}}, "request.live"},
			{&fanfarev1.SessionSubscribe{Request: &fanfarev1.SubscribeRequest{Channel: "c", Start: &fanfarev1.SubscribeRequest_After{
				After: &fanfarev1.Position{Sequence: 1 << 63},
			}}}, "request.after.sequence"},
			{&fanfarev1.SessionSubscribe{Request: validRequest, Credit: proto.Uint64(1 << 63)}, "credit"},
			{&fanfarev1.SessionSubscribe{Request: validRequest, Credit: proto.Uint64(math.MaxUint64)}, "credit"},
		} {
			tt.request.SubscriptionId = 7
			s.sendSubscribe(tt.request)
			e := s.requireEnded(7)
			require.Equal(t, "INVALID_FIELD", ReasonName(e.GetReason()))
			require.Equal(t, tt.field, e.GetField())
		}
		s.subscribe(7, name)
		fx.publish(name, 1)
		s.readAll()
		s.requireFrames(1, 1)
		s.requireFrames(7, 1)
		// Requests for unknown IDs are ignored, since the subscription may have just
		// ended.
		s.unsubscribe(8)
		s.addCredit(8, math.MaxUint64)
		s.addCredit(7, 1) // ignored, because subscription 7 has no credit limit
		require.Empty(t, s.readAll())
		s.requireRunning()
	})
}

func TestSession_SurvivesPanicInOneStream(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		broken, other := backlog.StreamName{Channel: "broken"}, backlog.StreamName{Channel: "other"}
		fx.publish(broken, 1)
		s := fx.startSession(newConn())
		s.subscribe(1, broken)
		s.subscribe(2, other)
		s.readAll()

		frame := backlog.Frame{Position: fx.store.assignPosition(backlog.Publication{Stream: broken}).Position, EventType: panicEventType}
		fx.hub.Announce([]backlog.Announcement{{Kind: backlog.AnnounceFrame, Stream: broken, StreamEpoch: fakeEpoch, Frame: frame}})
		require.Equal(t, "INTERNAL", ReasonName(s.requireEnded(1).GetReason()))

		s.subscribe(3, broken)
		fx.publish(other, 1)
		s.readAll()
		s.requireFrames(2, 1)
		s.requireFrames(3, 2)
	})
}

func TestSession_ReusesIDs(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		name, other := backlog.StreamName{Channel: "c"}, backlog.StreamName{Channel: "other"}
		fx.publish(name, 5)
		s := fx.startSession(newConn())
		for range 100 {
			s.subscribe(1, name)
			s.unsubscribe(1)
			s.readAll()
			s.subscribe(1, other)
			s.unsubscribe(1)
			s.unsubscribe(1)
			s.readAll()
		}
		require.Empty(t, s.subs)
		require.Zero(t, fx.hub.Stats().Subscribers)
		fx.requireUsedSlots(1)
		s.subscribe(1, name)
		s.readAll()
		s.requireFrames(1, 5)
	})
}

func TestSession_SubscriptionLimits(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		serverLimit, quota int
		exceededLimit      limits.Limit
		message            string
	}{
		{10, 10, limitSubscriptions, "server limit of 10 "},
		{100, 9, limits.QuotaSubscriptions, "quota of 9 "},
	} {
		synctest.Test(t, func(t *testing.T) {
			// Every case allows 9 subscriptions. The server limit must be 10 for that,
			// because the session itself counts toward the server limit.
			const limit = 9
			fx := newTokenFixture(t, "c")
			c := &fx.server.cfg
			c.MaxSubscriptions, c.Quotas = tt.serverLimit, limits.NewQuotas(limits.Quota{Subscriptions: tt.quota})
			name := backlog.StreamName{Channel: "c"}
			s := fx.startSession(newConn())
			for id := range uint32(limit) {
				s.subscribe(id+1, name)
			}
			for range 3 {
				s.readAll()
				s.sendSubscribe(&fanfarev1.SessionSubscribe{SubscriptionId: 100, Request: &fanfarev1.SubscribeRequest{Channel: "c"}})
				e := s.requireEnded(100)
				require.EqualValues(t, codes.ResourceExhausted, e.GetCode())
				require.Equal(t, "LIMIT_REACHED", ReasonName(e.GetReason()))
				require.Contains(t, e.GetMessage(), tt.message)
				require.NotNil(t, e.GetRetryIn())
				s.unsubscribe(1)
				s.readAll()
				s.subscribe(1, name)
			}
			s.readAll()
			for id := range uint32(limit) {
				s.requireFrames(id+1, 0)
			}
			require.EqualValues(t, 3, c.Rejections.Counts()[tt.exceededLimit])
			close(s.requests)
			require.NoError(t, s.wait())
			fx.requireUsedSlots(0)
		})
	}
}

// When the client closes its side of the call, the server acknowledges the requests that
// were already sent and then ends the call with OK.
func TestSession_HalfClose(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		name := backlog.StreamName{Channel: "c"}
		s := fx.startSession(newConn())
		for id := range uint32(10) {
			s.subscribe(id+1, name)
		}
		s.readAll()
		fx.publishEach(name, 2*grpcsend.MaxInFlight) // blocks the writer
		for id := range uint32(5) {
			s.unsubscribe(id + 1)
		}
		close(s.requests)
		s.readAll()
		require.NoError(t, s.requireEndsAfter(0))
		require.Len(t, s.subs, 5)
		fx.requireUsedSlots(0)
	})
}

func TestSession_RequestBackpressure(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const rounds = 4 * maxControlQueueSize
		fx := newFixture(t, func(c *Config) { c.WriteTimeout = time.Hour })
		name := backlog.StreamName{Channel: "c"}
		s := fx.startSession(newConn())
		s.subscribe(1, name)
		s.readAll()
		fx.publishEach(name, 2*grpcsend.MaxInFlight) // blocks the writer
		for i := range rounds {
			if i%2 == 0 {
				s.sendSubscribe(&fanfarev1.SessionSubscribe{SubscriptionId: 2})
			} else {
				s.subscribe(2, name)
				s.unsubscribe(2)
			}
		}
		synctest.Wait()
		// The loop sent three requests for every two rounds. Requests that the server has
		// not read are still in s.requests.
		requestsRead := rounds*3/2 - len(s.requests)
		require.LessOrEqual(t, requestsRead, 2*maxControlQueueSize, "the server must stop reading requests when its response queue is full")
		acked := 0
		for len(s.requests) > 0 || s.inFlight() > 0 {
			for _, message := range s.stream.write(1) {
				response := &fanfarev1.SessionResponse{}
				require.NoError(t, proto.Unmarshal(message, response))
				if response.GetEnded() != nil || response.GetUnsubscribed() != nil {
					acked += len(response.GetSubscriptionIds())
				}
			}
			synctest.Wait()
		}
		require.Equal(t, rounds, acked)
	})
}

// Ended subscriptions count against no quota, so they must not stay in memory while control
// responses keep the session from polling its members.
func TestSession_ForgetsEndedSubscriptions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		s := fx.startSession(newConn())
		for id := range uint32(2 * grpcsend.MaxInFlight) { // blocks the writer
			s.sendSubscribe(&fanfarev1.SessionSubscribe{SubscriptionId: id + 2})
		}
		synctest.Wait()
		name := backlog.StreamName{Channel: strings.Repeat("c", 100)}
		channel := weak.Make(unsafe.StringData(name.Channel))
		s.subscribe(1, name)
		s.unsubscribe(1)
		time.Sleep(20 * time.Second) // the hub forgets the stream
		runtime.GC()
		s.requireRunning()
		require.Nil(t, channel.Value())
	})
}

// Frames need flow control credit, but notices do not. A subscription that runs out of
// credit pauses without affecting other subscriptions to the same stream.
func TestSession_Credit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		fx.store.size = 1000
		name := backlog.StreamName{Channel: "credit"}
		fx.publish(name, 32) // a longer replay would split its messages at the end of a page
		s := fx.startSession(newConn())
		s.subscribe(1, name)
		for id, credit := range []uint64{0, 1, 20_000, 1 << 40, math.MaxInt64} {
			s.subscribeWithCredit(uint32(id+2), name, &credit)
		}
		readFrameCounts := func() (counts []int) {
			s.readAll()
			for id := range uint32(6) {
				counts = append(counts, s.subs[id+1].frameCount)
			}
			return counts
		}
		framesPerMessage := grpcsend.MaxMessageBytes / len(EncodeFrame(backlog.Frame{
			Position: backlog.Position{Epoch: fakeEpoch, Sequence: 1}, Created: time.Now(), Payload: fx.store.payload(1),
		}))
		require.Equal(t, []int{32, 0, framesPerMessage, 2 * framesPerMessage, 32, 32}, readFrameCounts())
		require.Equal(t, []string{"subscribed"}, s.subs[2].notices)
		s.addCredit(2, 1)
		s.addCredit(3, 1<<20)
		require.Equal(t, []int{32, framesPerMessage, 32, 2 * framesPerMessage, 32, 32}, readFrameCounts())
		s.addCredit(2, 1<<20)
		s.addCredit(4, 1<<20)
		readFrameCounts()
		fx.publish(name, 1)
		require.Equal(t, []int{33, 33, 33, 33, 33, 33}, readFrameCounts())
		s.addCredit(5, math.MaxInt64)
		require.Equal(t, "credit.bytes", s.requireEnded(5).GetField())
		for _, id := range []uint32{1, 2, 3, 4, 6} {
			s.requireFrames(id, 33)
		}
		require.Equal(t, 5, fx.hub.Subscribers(name))
	})
}

// A subscription without credit is paused. If ephemeral frames are dropped from memory
// before it has received them, it gets an Ended notice without waiting for more credit.
func TestSession_EndsSlowPausedSubscription(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const tailFrames = 10
		fx := newFixtureWithHub(t, hub.Config{TailFrames: tailFrames}, nil)
		name := backlog.StreamName{Channel: "c"}
		fx.publish(name, 1)
		s := fx.startSession(newConn())
		s.subscribe(1, name)
		zeroCredit := uint64(0)
		for id := range uint32(3) {
			s.subscribeWithCredit(id+2, name, &zeroCredit)
			s.addCredit(id+2, 1) // used up by the first frame
		}
		s.readAll()
		var got []*fanfarev1.SessionResponse
		for range tailFrames + 2 {
			fx.publishEphemeral(name, 1)
			synctest.Wait()
			for _, message := range s.stream.write(s.inFlight()) {
				response := &fanfarev1.SessionResponse{}
				require.NoError(t, proto.Unmarshal(message, response))
				got = append(got, response)
			}
		}
		ended := map[uint32]bool{}
		for _, r := range got {
			for _, id := range r.GetSubscriptionIds() {
				e := r.GetEnded().GetError()
				if id == 1 {
					require.Nil(t, e)
					continue
				}
				ended[id] = true
				require.Equal(t, "SLOW_SUBSCRIBER", ReasonName(e.GetReason()))
				require.EqualValues(t, 1, e.GetPosition().GetSequence())
				require.NotNil(t, e.GetRetryIn())
			}
		}
		require.Len(t, ended, 3)
		require.Equal(t, tailFrames+2, countFrameMessages(got))
	})
}

func TestSession_StatusIsBroadcastOnce(t *testing.T) {
	t.Parallel()
	for _, pauseEvery := range []uint32{2, 1} { // half or all of the subscriptions have no credit
		synctest.Test(t, func(t *testing.T) {
			fx := newFixtureWithHub(t, hub.Config{StatusNotices: true}, nil)
			s := fx.startSession(newConn())
			zeroCredit := uint64(0)
			for id := range uint32(100) {
				name := backlog.StreamName{Channel: "c", Scope: fmt.Sprint(id % 60)}
				fx.publish(name, 1)
				if id%pauseEvery == pauseEvery-1 {
					s.subscribeWithCredit(id+1, name, &zeroCredit)
				} else {
					s.subscribe(id+1, name)
				}
			}
			s.readAll()
			readStatuses := func() (statuses []string) {
				for _, r := range s.readAll() {
					if r.GetStatus() != nil {
						statuses = append(statuses, fmt.Sprintf("listening=%t ids=%v", r.GetStatus().GetListening(), r.GetSubscriptionIds()))
					}
				}
				return statuses
			}
			for outage := range uint64(3) {
				fx.disconnect()
				require.Equal(t, []string{"listening=false ids=[]"}, readStatuses())
				fx.listen(outage + 2) // the first listen session had ID 1
				require.Equal(t, []string{"listening=true ids=[]"}, readStatuses())
			}
			s.requireRunning()
		})
	}
}

func TestSession_PanicIsIsolated(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		name := backlog.StreamName{Channel: "c"}
		s, other := fx.startSession(newConn()), fx.startSession(newConn())
		s.subscribe(1, name)
		other.subscribe(1, name)
		s.readAll()
		other.readAll()
		s.stream.setSendHook(func() { panic("a bug") })
		fx.publish(name, 1)
		requireReason(t, s.requireEndsAfter(0), "INTERNAL")
		other.readAll()
		other.requireFrames(1, 1)
		fx.requireUsedSlots(2)
	})
}

// The hub gives each subscription its own copy of a Status notice, but the session
// sends only one copy to the client. If that copy's subscription ends while the writer is
// blocked, the notice must still be sent.
func TestSession_StatusSurvivesUnsubscribe(t *testing.T) {
	t.Parallel()
	for survivor := range uint32(3) { // the session may have kept any subscription's copy
		synctest.Test(t, func(t *testing.T) {
			fx := newFixtureWithHub(t, hub.Config{StatusNotices: true}, nil)
			s := fx.startSession(newConn())
			for id := range uint32(3) {
				s.subscribe(id+1, backlog.StreamName{Channel: "c", Scope: fmt.Sprint(id)})
			}
			busy := backlog.StreamName{Channel: "busy"}
			s.subscribe(9, busy)
			s.readAll()
			fx.publishEach(busy, grpcsend.MaxInFlight) // blocks the writer
			fx.disconnect()
			synctest.Wait()
			for _, id := range []uint32{1, 2, 3, 9} {
				if id != survivor+1 {
					s.unsubscribe(id)
				}
			}
			notices := 0
			for _, r := range s.readAll() {
				if status := r.GetStatus(); status != nil && !status.GetListening() {
					notices++
				}
			}
			require.Equal(t, 1, notices, "subscription %d", survivor+1)
		})
	}
}

// After any sequence of operations, once the client has read all responses, the last status
// reported to each subscription must match the actual state of the database listener.
func TestSession_StatusModel(t *testing.T) {
	t.Parallel()
	for seed := range testenv.Seeds(t, testenv.Scale[uint64](40, 100)) {
		synctest.Test(t, func(t *testing.T) {
			m := &statusModel{fixture: newFixtureWithHub(t, hub.Config{StatusNotices: true}, nil), listening: make(map[uint32]bool)}
			m.session = m.fixture.startSession(newConn())
			random := rand.New(rand.NewPCG(seed, 0))
			for range 20 {
				for range 1 + random.IntN(30) {
					m.step(random)
					if random.IntN(2) == 0 {
						synctest.Wait()
					}
				}
				m.apply(m.session.readAll())
				for id, listening := range m.listening {
					require.Equal(t, !m.listenerDown, listening, "seed %d, subscription %d", seed, id)
				}
			}
		})
	}
}

// statusModel drives a session at random and tracks the state of the database listener
// that was last reported to each subscription.
type statusModel struct {
	fixture   *fixture
	session   *fakeSession
	lastID    uint32
	listening map[uint32]bool
	// listenerDown is the listener's true state.
	listenerDown bool
	outages      uint64
}

func (m *statusModel) step(random *rand.Rand) {
	fx, s := m.fixture, m.session
	name := backlog.StreamName{Channel: "c", Scope: fmt.Sprint(random.IntN(4))}
	switch id := 1 + random.Uint32N(m.lastID+1); random.IntN(10) {
	case 0:
		m.lastID++
		s.subscribe(m.lastID, name)
	case 1:
		m.lastID++
		s.subscribeWithCredit(m.lastID, name, new(random.Uint64N(100)))
	case 2, 3:
		s.unsubscribe(id)
	case 4:
		if m.listenerDown = !m.listenerDown; m.listenerDown {
			fx.disconnect()
		} else {
			m.outages++
			fx.listen(m.outages + 1)
		}
	case 5, 6:
		if !m.listenerDown {
			fx.publish(name, 1)
		}
	case 7:
		s.addCredit(id, random.Uint64N(100))
	default:
		m.apply(s.read(random.IntN(3)))
	}
}

// apply updates m.listening from the responses. A Subscribed notice implies that the
// listener is connected.
func (m *statusModel) apply(responses []*fanfarev1.SessionResponse) {
	for _, r := range responses {
		switch r.GetNotice().(type) {
		case *fanfarev1.SessionResponse_Subscribed:
			for _, id := range r.GetSubscriptionIds() {
				m.listening[id] = true
			}
		case *fanfarev1.SessionResponse_Status:
			for id := range m.listening {
				if len(r.GetSubscriptionIds()) == 0 {
					m.listening[id] = r.GetStatus().GetListening()
				}
			}
			for _, id := range r.GetSubscriptionIds() {
				m.listening[id] = r.GetStatus().GetListening()
			}
		case *fanfarev1.SessionResponse_Unsubscribed, *fanfarev1.SessionResponse_Ended:
			for _, id := range r.GetSubscriptionIds() {
				delete(m.listening, id)
			}
		}
	}
}

// With random frame sizes, requests and reads, no send blocks and every subscription
// receives each frame once, in order.
func TestSession_SendsNeverBlock(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	for seed := range testenv.Seeds(t, testenv.Scale[uint64](3, 12)) {
		synctest.Test(t, func(t *testing.T) {
			const frames, streams = 60, 3
			random := rand.New(rand.NewPCG(seed, 0))
			fx := newFixture(t, func(c *Config) { c.WriteTimeout = time.Hour })
			for sequence := range uint64(frames) {
				fx.store.sizes[sequence+1] = randomSize(random)
			}
			var names []backlog.StreamName
			for i := range streams {
				names = append(names, backlog.StreamName{Channel: fmt.Sprint("sizes ", i)})
				fx.publish(names[i], random.IntN(frames/2)) // to be replayed
			}
			s := fx.startSession(newConn())
			var lastID uint32
			for range 3000 {
				name := names[random.IntN(streams)]
				fx.publish(name, min(random.IntN(3), frames-int(fx.head(name))))
				switch id := 1 + random.Uint32N(lastID+1); random.IntN(12) {
				case 0:
					if lastID < 40 {
						lastID++
						s.subscribe(lastID, name)
					}
				case 1:
					if lastID < 40 {
						lastID++
						credit := random.Uint64N(100_000)
						s.subscribeWithCredit(lastID, name, &credit)
					}
				case 2:
					s.unsubscribe(id)
				case 3, 4, 5:
					s.addCredit(id, random.Uint64N(200_000))
				}
				s.read(random.IntN(5))
				if random.IntN(3) > 0 {
					synctest.Wait()
				}
				if random.IntN(50) == 0 {
					time.Sleep(fx.server.cfg.Heartbeat)
				}
			}
			for _, name := range names {
				fx.publish(name, frames-int(fx.head(name)))
			}
			s.subscribe(lastID+1, names[0])
			s.readAll()
			for id := range s.subs {
				s.addCredit(id, 1<<40)
			}
			s.readAll()
			for id := range s.subs {
				s.requireFrames(id, frames)
			}
			s.cancel()
			require.Equal(t, codes.Canceled, status.Code(s.wait()), "seed %d", seed)
			fx.requireUsedSlots(0)
			require.Zero(t, fx.hub.Stats().Subscribers, "seed %d", seed)
		})
	}
}

func TestSession_SuffixFitsInMaxSuffixBytes(t *testing.T) {
	t.Parallel()
	longest := backlog.Position{Epoch: backlog.MaxPositionValue, Sequence: backlog.MaxPositionValue}
	require.LessOrEqual(t, len(*encodeSuffix(longest, math.MaxInt32, encodeSubscriptionID(math.MaxUint32))), grpcsend.MaxSuffixBytes)
}

func TestSession_ControlResponsesOvertakeFrames(t *testing.T) {
	t.Parallel()
	for _, size := range []int{10, 5000, 100 << 10} {
		synctest.Test(t, func(t *testing.T) {
			fx := newFixture(t, nil)
			fx.store.size = size
			name, other := backlog.StreamName{Channel: "replay"}, backlog.StreamName{Channel: "other"}
			fx.publish(name, 300)
			s := fx.startSession(newConn())
			s.subscribe(1, name)
			s.subscribe(2, other)
			for range 20 {
				synctest.Wait()
				s.read(1)
			}
			s.unsubscribe(2)
			s.subscribeWithCredit(3, backlog.StreamName{}, nil) // invalid, so the response is Ended
			bytesBeforeControl, messages := 0, 0
			for len(s.subs) > 1 {
				synctest.Wait()
				for _, r := range s.read(1) {
					messages++
					for _, f := range r.GetFrames() {
						bytesBeforeControl += len(f.GetPayload())
					}
				}
			}
			require.LessOrEqual(t, bytesBeforeControl, max(grpcsend.WriteQuota, size))
			require.LessOrEqual(t, messages, grpcsend.MaxInFlight+2)
			s.unsubscribe(1) // subscription 1 still has frames waiting to be sent
			for len(s.subs) > 0 {
				synctest.Wait()
				require.NotEmpty(t, s.read(1))
			}
			require.Empty(t, s.readAll())
		})
	}
}

func TestSession_ReplayDoesNotStarveOthers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		fx.store.size = 10_000
		name, other := backlog.StreamName{Channel: "replay"}, backlog.StreamName{Channel: "other"}
		fx.publish(name, 1000)
		s := fx.startSession(newConn())
		s.subscribe(1, other)
		s.readAll()
		for id := range uint32(3) {
			s.subscribe(id+2, name)
		}
		for sent := 1; sent <= 50; sent++ {
			synctest.Wait()
			s.read(1)
			fx.publish(other, 1)
			for reads := 0; s.subs[1].frameCount < sent; reads++ {
				synctest.Wait()
				s.read(1)
				// Each of the three replays may send one message first.
				require.LessOrEqual(t, reads, grpcsend.MaxInFlight+3)
			}
		}
		require.Less(t, s.subs[2].frameCount, 1000, "the replay must still be running while the live frames are sent")
		s.readAll()
		for id := range uint32(3) {
			s.requireFrames(id+2, 1000)
		}
	})
}

func TestSession_WriteTimeout(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		name := backlog.StreamName{Channel: "slow"}
		s := fx.startSession(newConn())
		s.subscribe(1, name)
		for range 3 {
			time.Sleep(fx.server.cfg.Heartbeat * 7 / 2)
			s.readAll()
			fx.publishEach(name, grpcsend.MaxInFlight+1)
			time.Sleep(fx.server.cfg.WriteTimeout - time.Nanosecond)
			s.readAll()
		}
		fx.publishEach(name, grpcsend.MaxInFlight+1)
		requireReason(t, s.requireEndsAfter(fx.server.cfg.WriteTimeout), "SLOW_SUBSCRIBER")
		s.readAll()
		s.requireFrames(1, int(fx.head(name))-1)
	})
}

func TestSession_Heartbeat(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		name := backlog.StreamName{Channel: "idle"}
		s := fx.startSession(newConn())
		for _, subscribeAfterward := range []bool{true, false} {
			for range 3 {
				time.Sleep(fx.server.cfg.Heartbeat - time.Nanosecond)
				require.Empty(t, s.readAll())
				time.Sleep(time.Nanosecond)
				heartbeat := s.readExactlyOne()
				requireProtoEqual(t, &fanfarev1.Heartbeat{}, heartbeat.GetHeartbeat())
				require.Empty(t, heartbeat.GetSubscriptionIds())
			}
			if subscribeAfterward {
				s.subscribe(1, name)
				fx.publish(name, 1)
				s.readAll()
			}
		}
		s.requireFrames(1, 1)
	})
}

func TestSession_MaxAgeAndDrain(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const age = 5 * time.Minute
		fx := newFixture(t, func(c *Config) { c.MaxCallAge = age })
		name := backlog.StreamName{Channel: "closing"}
		oldSession := fx.startSession(newConn())
		start := time.Now()
		oldSession.subscribe(1, name)
		for time.Since(start) < age*8/10 {
			time.Sleep(time.Second)
			oldSession.readAll()
		}
		newerSession := fx.startSession(newConn())
		newerSession.subscribe(1, name)
		newerSession.readAll()
		for len(oldSession.ended) == 0 {
			time.Sleep(time.Second)
			oldSession.readAll()
			newerSession.readAll()
		}
		requireBetween(t, time.Since(start), age*9/10, age+time.Second)
		requireSessionClosed(t, oldSession, "MAX_CALL_AGE")
		newerSession.requireRunning()
		close(fx.server.closing)
		time.Sleep(time.Second)
		newerSession.readAll()
		requireSessionClosed(t, newerSession, "DRAINING")
	})
}

func requireSessionClosed(t *testing.T, s *fakeSession, reason string) {
	t.Helper()
	rpcErr := requireRPCError(t, s.wait(), reason)
	last := s.received[len(s.received)-1]
	requireProtoEqual(t, &fanfarev1.Reconnect{RetryIn: durationpb.New(rpcErr.retryIn)}, last.GetReconnect())
	require.Empty(t, last.GetSubscriptionIds())
}
