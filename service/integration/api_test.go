package integration

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestPublish_ReachesOtherReplica(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db)
		first := fx.publish(durable(testStream, "stored"))
		sub := fx.subscribe(fromOldest(testStream))
		sub.requirePayloads("stored")
		sub.awaitCaughtUp()
		last := fx.publish(durable(testStream, "live"))
		sub.requirePayloads("live")

		stream := fx.getStream(testStream)
		require.Equal(t, last, toPosition(stream.GetHead()))
		require.Equal(t, first.Sequence, stream.GetOldest())
		require.EqualValues(t, 1, stream.GetSubscribers())
		require.False(t, stream.GetClosed())
		require.NoError(t, errors.Join(stream.GetCreated().CheckValid(), stream.GetUpdated().CheckValid()))
		listedStreams := fx.listStreams(testStream.Channel)
		require.Len(t, listedStreams, 1)
		require.Equal(t, last, toPosition(listedStreams[0].GetHead()))
		require.Empty(t, fx.listStreams(otherStream.Channel))
	})
}

func TestGetReplica_ListsAwaitedStreams(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newFixture(t, db)
		get := func(search string) *fanfarev1.GetReplicaResponse {
			response, err := fx.replicaA.Client.GetReplica(fx.ctx, &fanfarev1.GetReplicaRequest{Search: search})
			require.NoError(t, err)
			return response
		}
		for i := range 101 {
			fx.subscribeN(fx.replicaA.Client, 1, live(backlog.StreamName{Channel: "a", Scope: fmt.Sprint("Typo", i)}))
		}
		sub := fx.subscribeN(fx.replicaA.Client, 2, live(testStream))[0]
		response := get("")
		require.EqualValues(t, 102, response.GetAwaitedStreamCount())
		require.Len(t, response.GetAwaitedStreams(), 100)
		require.Equal(t, testStream.Channel, response.GetAwaitedStreams()[0].GetChannel())
		require.EqualValues(t, 2, response.GetAwaitedStreams()[0].GetSubscribers())
		require.EqualValues(t, 1, get("tYPO99").GetAwaitedStreamCount())

		fx.publishAndExpectMarker(testStream, sub)
		require.EqualValues(t, 101, get("").GetAwaitedStreamCount())
	})
}

func TestPublish_StatusCodes(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db)
		frameWithKey := func(payload string) *fanfarev1.FrameInput {
			frame := durable(testStream, payload)
			frame.IdempotencyKey = "key"
			return frame
		}
		for attempt := range 2 {
			response, err := fx.client(attempt).Publish(fx.ctx, &fanfarev1.PublishRequest{Frame: frameWithKey("x")})
			require.NoError(t, err)
			require.Equal(t, attempt > 0, response.GetDuplicate())
			require.EqualValues(t, 1, response.GetPosition().GetSequence())
		}
		requireCode(t, fx.tryPublish(frameWithKey("different")), codes.AlreadyExists)
		requireCode(t, fx.tryPublish(durable(testStream, paddedNumber(0, backlog.DefaultMaxFrameBytes))), codes.InvalidArgument)
		requireCode(t, fx.tryPublish(&fanfarev1.FrameInput{Channel: "a\x00b"}), codes.InvalidArgument)

		sub := fx.subscribe(live(testStream))
		wrongSequenceFrame := durable(testStream, "x")
		wrongSequenceFrame.ExpectedSequence = new(uint64(7))
		requireCode(t, fx.tryPublish(wrongSequenceFrame), codes.Aborted)
		for code, conflictingFrame := range map[codes.Code]*fanfarev1.FrameInput{codes.Aborted: wrongSequenceFrame, codes.FailedPrecondition: frameWithKey("x")} {
			_, err := fx.replicaA.Client.PublishBatch(fx.ctx, &fanfarev1.PublishBatchRequest{Frames: []*fanfarev1.FrameInput{durable(testStream, "rejected"), conflictingFrame}})
			requireCode(t, err, code)
		}
		fx.publishAndExpectMarker(testStream, sub)
		require.EqualValues(t, 2, sub.position.Sequence)
	})
}

// A small frame is sent inside the NOTIFY, and a large frame is read from the database. The
// payload sizes are chosen around the limits that decide between the two paths: 4096 bytes
// for the payload, and 8000 bytes for the NOTIFY, in which the payload is base64-encoded.
func TestPublish_PreservesContent(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db)
		headers := map[string]string{"empty": "", "CamelCase": "kept", "ünï": "cödé\n\ttab"}
		for i := range 10 {
			headers[fmt.Sprint("large", i)] = strings.Repeat("v", 700)
		}
		frames := []*fanfarev1.FrameInput{
			{},
			{Payload: makeSlice(256, func(i int) byte { return byte(i) })},
			{Payload: []byte(`{"nul":"\u0000"}`), ContentType: "application/json"},
			{Headers: headers},
			{Payload: []byte("x"), Headers: headers, ContentType: strings.Repeat("c", 255), EventType: strings.Repeat("é", 127)},
		}
		for _, n := range []int{1990, 1999, 2000, 8000} {
			frames = append(frames, &fanfarev1.FrameInput{Payload: bytes.Repeat([]byte("😀"), n)})
		}
		for _, n := range []int{4095, 4096, 4097, 5800, 5990, 6000, 7999, 8000, backlog.DefaultMaxFrameBytes} {
			frames = append(frames, &fanfarev1.FrameInput{Payload: bytes.Repeat([]byte{0xfe}, n)})
		}
		requireNext := func(sub *subscription, want *fanfarev1.FrameInput) {
			got := sub.next(1)[0]
			require.Equal(t, servicetest.ContentOf(want), servicetest.ContentOfReceived(got), "%d-byte payload", len(want.GetPayload()))
			require.Equal(t, want.GetEphemeral(), got.GetEphemeral())
			require.WithinDuration(t, time.Now(), got.GetCreated().AsTime(), 10*time.Minute)
		}
		sub := fx.subscribe(live(testStream))
		for _, frame := range frames {
			frame.Channel, frame.Scope = testStream.Channel, testStream.Scope
			for _, frame.Ephemeral = range []bool{true, false} {
				fx.publish(frame)
				requireNext(sub, frame)
			}
		}
		fx.restart() // discards the frames held in memory, so that the replay reads the store
		replay := fx.subscribe(fromOldest(testStream))
		for _, frame := range frames {
			requireNext(replay, frame)
		}
	})
}

func TestStreamNames_AreOpaque(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db)
		subs := map[backlog.StreamName]*subscription{}
		for _, name := range []string{
			"orders", "Orders", "\u00e9", "e\u0301", `"; NOTIFY x, 'y`, "'; drop table streams; --",
			"$1", "?1", ":a", "%s", `a\b`, "😀", "null", " ", "a/b/c", strings.Repeat("n", 255),
		} {
			for _, s := range []backlog.StreamName{{Channel: name}, {Channel: name, Scope: name}} {
				subs[s] = fx.subscribe(live(s))
			}
		}
		for s, sub := range subs {
			payload := fmt.Sprintf("%q %q", s.Channel, s.Scope)
			require.EqualValues(t, 1, fx.publish(durable(s, payload)).Sequence)
			sub.requirePayloads(payload)
		}
		require.Len(t, fx.listStreams(""), len(subs))
		requireCode(t, fx.subscribeError(live(backlog.StreamName{Channel: "\x00"})), codes.InvalidArgument)
	})
}

func TestStream_BeforeFirstPublish(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db)
		subs := fx.subscribeN(fx.replicaB.Client, 4, fromOldest(testStream), live(testStream), after(testStream, backlog.Position{}), lastN(testStream, 3))
		for _, sub := range subs {
			require.Zero(t, sub.subscribed.GetHead().GetSequence())
			require.Zero(t, sub.position.Sequence)
			sub.awaitCaughtUp()
		}
		closeResponse, err := fx.replicaA.Client.CloseStream(fx.ctx, &fanfarev1.CloseStreamRequest{Channel: testStream.Channel, Scope: testStream.Scope})
		require.NoError(t, err)
		require.True(t, closeResponse.GetAlreadyClosed())
		page := fx.readFrames(testStream, nil)
		require.Empty(t, page.GetFrames())
		require.Nil(t, page.GetGap())
		require.False(t, page.GetClosed())
		_, err = fx.replicaA.Client.GetStream(fx.ctx, &fanfarev1.GetStreamRequest{Channel: testStream.Channel, Scope: testStream.Scope})
		requireCode(t, err, codes.NotFound)
		require.Empty(t, fx.listStreams(""))
		fx.publishAndExpectMarker(testStream, subs...)
	})
}

func TestReadFrames_Pagination(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newFixture(t, db)
		const frames = 25
		fx.publishN(testStream, frames, 100_000)
		var got []string
		for page := fx.readFrames(testStream, nil); len(page.GetFrames()) > 0; page = fx.readFrames(testStream, page.GetNext()) {
			require.Nil(t, page.GetGap())
			require.LessOrEqual(t, len(page.GetFrames()), 10, "a page holds at most 1 MiB")
			got = append(got, payloads(page.GetFrames())...)
		}
		require.Equal(t, makeSlice(frames, strconv.Itoa), got)

		page, err := fx.replicaB.Client.ReadFrames(fx.ctx, &fanfarev1.ReadFramesRequest{Channel: testStream.Channel, Scope: testStream.Scope, Limit: 2})
		require.NoError(t, err)
		require.Len(t, page.GetFrames(), 2)
		require.EqualValues(t, 2, page.GetNext().GetSequence())
		require.EqualValues(t, frames, page.GetHead().GetSequence())
	})
}

func TestGetStream_ReportsSlowestSubscriberLag(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	fx.publish(durable(testStream, "first"))
	slowSub, fastSub := fx.subscribeVia(dial(t, fx.replicaB.Addr), live(testStream)), fx.subscribe(live(testStream))
	require.Zero(t, fx.getStream(testStream).GetBehind())

	const frames, maxInFlight = 20, 10
	fx.publishN(testStream, frames, 100_000)
	fastSub.next(frames)
	require.InDelta(t, frames, fx.getStream(testStream).GetBehind(), maxInFlight)
	require.InDelta(t, frames, fx.listStreams("")[0].GetBehind(), maxInFlight)
	slowSub.next(frames)
	testenv.Eventually(t, "zero lag", func() bool { return fx.getStream(testStream).GetBehind() == 0 })
}

func TestNeverStoredStream_IsAtZero(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	fx.publish(&fanfarev1.FrameInput{Channel: testStream.Channel, Scope: testStream.Scope, Ephemeral: true})
	page, err := fx.replicaA.Client.ReadFrames(fx.ctx, &fanfarev1.ReadFramesRequest{Channel: testStream.Channel, Scope: testStream.Scope})
	require.NoError(t, err)
	for name, position := range map[string]*fanfarev1.Position{
		"GetStream":       fx.getStream(testStream).GetHead(),
		"ListStreams":     fx.listStreams("")[0].GetHead(),
		"ReadFrames head": page.GetHead(),
		"ReadFrames next": page.GetNext(),
	} {
		require.Zero(t, position.GetEpoch(), name)
	}
}

// setPolicyAndAwaitOldest sets a policy and waits until new subscriptions to testStream
// report wantOldest as the oldest sequence number.
func (fx *fixture) setPolicyAndAwaitOldest(policy *fanfarev1.Policy, wantOldest uint64) {
	fx.t.Helper()
	_, err := fx.replicaA.Client.SetPolicy(fx.ctx, &fanfarev1.SetPolicyRequest{Policy: policy})
	require.NoError(fx.t, err)
	testenv.Eventually(fx.t, "the policy to take effect", func() bool {
		sub := fx.subscribe(fromOldest(testStream))
		defer sub.cancel()
		return sub.subscribed.GetOldest() == wantOldest
	})
}

func TestSetPolicy_TrimsStreamHeldInMemory(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db, noPeriodicResync)
		positions := fx.publishN(testStream, 20, 0)
		existingSub := fx.subscribe(fromOldest(testStream))
		existingSub.requireSequences(1, 20)

		fx.setPolicyAndAwaitOldest(&fanfarev1.Policy{Channel: testStream.Channel, Backlog: new(uint64(5))}, 16)
		fx.subscribe(fromOldest(testStream)).requireSequences(16, 20)
		fx.subscribe(lastN(testStream, 2)).requireSequences(19, 20)
		trimmedSub := fx.subscribe(after(testStream, positions[2]))
		require.EqualValues(t, 16, trimmedSub.requireGap(gapTrimmed).GetOldest())
		trimmedSub.requireSequences(16, 20)
		require.Len(t, fx.readFrames(testStream, nil).GetFrames(), 5)

		fx.publishAndExpectMarker(testStream, existingSub)
		require.Empty(t, existingSub.gaps())
		fx.publishN(otherStream, 20, 0)
		fx.subscribe(fromOldest(otherStream)).requireSequences(1, 20)
	})
}

func TestHealthz_ReportsBusAndHub(t *testing.T) {
	type healthResponse struct {
		Status    string
		Published int
		Bus       struct{ Kind string } `json:"channel"`
		Hub       struct {
			Streams, Subscribers, Frames, Ephemeral int
			TailBytes                               int `json:"tail_bytes"`
		}
	}
	busKinds := map[string]string{servicetest.PostgreSQL: service.BusPostgreSQL, servicetest.SQLite: service.BusInProcess}
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newFixture(t, db)
		subs := fx.subscribeN(fx.replicaB.Client, 2, live(testStream))
		fx.publishN(testStream, 3, 0)
		fx.publish(ephemeral(testStream, "x"))
		subs[0].next(4)

		var response *httptest.ResponseRecorder
		testenv.Eventually(t, "status 200", func() bool {
			response = httptest.NewRecorder()
			fx.replicaA.Server.HTTPHandler().ServeHTTP(response, httptest.NewRequest(http.MethodGet, "/healthz", nil))
			return response.Code == http.StatusOK
		})
		var got healthResponse
		require.NoError(t, json.Unmarshal(response.Body.Bytes(), &got))
		require.Equal(t, "ready", got.Status)
		require.Equal(t, busKinds[db.Kind()], got.Bus.Kind)
		require.Equal(t, 4, got.Published)
		require.Equal(t, 1, got.Hub.Streams)
		require.Equal(t, 2, got.Hub.Subscribers)
		require.Equal(t, 4, got.Hub.Frames)
		require.Equal(t, 1, got.Hub.Ephemeral)
		require.Positive(t, got.Hub.TailBytes)
	})
}
