package load

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func position(sequence uint64) *fanfarev1.Position {
	return &fanfarev1.Position{Epoch: 1 << 60, Sequence: sequence}
}

func durableFrame(sequence uint64) *fanfarev1.Frame {
	return &fanfarev1.Frame{Position: position(sequence), Payload: []byte("payload"), Headers: map[string]string{"a": "b"}}
}

var ephemeralFrame = &fanfarev1.Frame{Payload: []byte("payload"), Ephemeral: true}

func encodeFrames(frames ...*fanfarev1.Frame) []byte {
	return marshal(&fanfarev1.SubscribeResponse{Frames: frames})
}

// encodeNotice encodes a response with the given notice field. resumeAfter is used only for
// Subscribed.
func encodeNotice(field protowire.Number, resumeAfter *fanfarev1.Position) []byte {
	switch field {
	case subscribedField:
		return marshal(&fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Subscribed{
			Subscribed: &fanfarev1.Subscribed{ResumeAfter: resumeAfter},
		}})
	default:
		return protowire.AppendBytes(protowire.AppendTag(nil, field, protowire.BytesType), nil)
	}
}

func marshal(m proto.Message) []byte {
	b, err := proto.Marshal(m)
	if err != nil {
		panic(err)
	}
	return b
}

// recorder is a StreamHandler that records the calls it receives.
type recorder struct {
	runs    []frameRun
	notices []NoticeKind
	after   uint64
}

func (r *recorder) Subscribed(after uint64, _ time.Time) { r.after = after }

func (r *recorder) Frames(n int, first, last uint64, bytes int, _ time.Time) {
	r.runs = append(r.runs, frameRun{n, first, last, bytes})
}

func (r *recorder) Notice(kind NoticeKind, _ time.Time) { r.notices = append(r.notices, kind) }

func (r *recorder) End(error) {}

func TestSubscription_GroupsConsecutiveFrames(t *testing.T) {
	for _, test := range []struct {
		name   string
		frames []*fanfarev1.Frame
		want   []frameRun
	}{
		{"ascending", []*fanfarev1.Frame{durableFrame(7), durableFrame(8), durableFrame(9)}, []frameRun{{n: 3, first: 7, last: 9}}},
		{"skipped sequence", []*fanfarev1.Frame{durableFrame(7), durableFrame(9)}, []frameRun{{n: 1, first: 7, last: 7}, {n: 1, first: 9, last: 9}}},
		{"duplicate sequence", []*fanfarev1.Frame{durableFrame(7), durableFrame(7)}, []frameRun{{n: 1, first: 7, last: 7}, {n: 1, first: 7, last: 7}}},
		{"durable and ephemeral", []*fanfarev1.Frame{ephemeralFrame, ephemeralFrame, durableFrame(1), durableFrame(2), ephemeralFrame},
			[]frameRun{{n: 2}, {n: 2, first: 1, last: 2}, {n: 1}}},
	} {
		t.Run(test.name, func(t *testing.T) {
			var got recorder
			b := encodeFrames(test.frames...)
			require.NoError(t, (subscription{&got}).handleMessage(b, time.Time{}))
			bytes := 0
			for i := range got.runs {
				bytes += got.runs[i].bytes
				got.runs[i].bytes = 0
			}
			require.Equal(t, test.want, got.runs)
			require.Equal(t, len(b), bytes)
		})
	}
}

func TestSubscription_Notices(t *testing.T) {
	var got recorder
	// Send one message for each field number from 2 to 11. These include every notice and some
	// fields that the parser must ignore. Field 1 holds the frames.
	for field := range protowire.Number(12) {
		if field < 2 {
			continue
		}
		require.NoError(t, (subscription{&got}).handleMessage(encodeNotice(field, position(41)), time.Time{}))
	}
	require.Equal(t, uint64(41), got.after)
	require.Equal(t, []NoticeKind{CaughtUp, Gap, Heartbeat, Status, Closed, Reconnect}, got.notices)
	// The constants must match the proto's field numbers.
	fields := (&fanfarev1.SubscribeResponse{}).ProtoReflect().Descriptor().Fields()
	for kind, name := range map[NoticeKind]string{
		CaughtUp: "caught_up", Gap: "gap", Heartbeat: "heartbeat", Status: "status", Closed: "closed", Reconnect: "reconnect",
	} {
		require.Equal(t, name, string(fields.ByNumber(protowire.Number(kind)).Name()))
	}
}

func TestSubscription_MalformedMessages(t *testing.T) {
	bytesField := func(number protowire.Number, value []byte) []byte {
		return protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), value)
	}
	for name, b := range map[string][]byte{
		"truncated tag":                  {0x80},
		"length exceeds the message":     {0x0a, 5, 1},
		"empty frame":                    bytesField(1, nil),
		"truncated tag in a frame":       bytesField(1, []byte{0x80}),
		"frame with sequence 0":          bytesField(1, bytesField(1, nil)),
		"truncated position":             bytesField(1, bytesField(1, []byte{0x09, 1, 2})),
		"invalid Subscribed":             bytesField(subscribedField, []byte{0xff}),
		"invalid varint":                 {0x50, 0xff},
		"durable frame without position": bytesField(1, []byte{0x38, 0}),
	} {
		t.Run(name, func(t *testing.T) {
			require.ErrorIs(t, (subscription{&recorder{}}).handleMessage(b, time.Time{}), errMalformed)
		})
	}
	require.NoError(t, (subscription{&recorder{}}).handleMessage([]byte{0x50, 1}, time.Time{}), "unknown fields must be ignored")
}

// FuzzMessage checks that handleMessage finds as many frames as proto.Unmarshal does.
func FuzzMessage(f *testing.F) {
	f.Add(encodeFrames(durableFrame(1), ephemeralFrame, durableFrame(2)))
	f.Add(encodeNotice(subscribedField, position(3)))
	f.Add([]byte{0x0a, 2, 0x0a, 0})
	f.Fuzz(func(t *testing.T, b []byte) {
		var got recorder
		if (subscription{&got}).handleMessage(b, time.Time{}) != nil {
			return
		}
		var want fanfarev1.SubscribeResponse
		if proto.Unmarshal(b, &want) != nil {
			// handleMessage skips the fields after a frame's position, so it accepts some
			// messages that proto.Unmarshal rejects.
			return
		}
		n := 0
		for _, run := range got.runs {
			n += run.n
		}
		require.Equal(t, len(want.GetFrames()), n)
	})
}

func TestOrderChecker(t *testing.T) {
	for _, test := range []struct {
		name      string
		run       func(*OrderChecker)
		wantValid bool
	}{
		{"in order", func(o *OrderChecker) {
			o.Begin(4)
			o.Frames(1, 5, 5)
			o.Frames(3, 6, 8)
			o.Frames(2, 0, 0)
			o.Frames(1, 9, 9)
		}, true},
		{"resumed", func(o *OrderChecker) { o.Begin(0); o.Frames(1, 1, 1); o.Begin(1); o.Frames(1, 2, 2) }, true},
		{"skipped frame", func(o *OrderChecker) { o.Begin(4); o.Frames(1, 6, 6) }, false},
		{"duplicate frame", func(o *OrderChecker) { o.Begin(4); o.Frames(2, 5, 6); o.Frames(1, 6, 6) }, false},
		{"out of order", func(o *OrderChecker) { o.Begin(4); o.Frames(1, 5, 5); o.Frames(1, 7, 7); o.Frames(1, 6, 6) }, false},
		{"before Subscribed", func(o *OrderChecker) { o.Frames(1, 1, 1) }, false},
		{"resumed at the wrong position", func(o *OrderChecker) { o.Begin(0); o.Frames(1, 1, 1); o.Begin(2) }, false},
		{"Gap notice", func(o *OrderChecker) { o.Begin(0); o.Notice(Gap) }, false},
		{"CaughtUp notice", func(o *OrderChecker) { o.Begin(0); o.Notice(CaughtUp) }, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			var o OrderChecker
			test.run(&o)
			require.Equal(t, test.wantValid, o.Err() == nil)
		})
	}
}

// BenchmarkMessage measures parsing one 200-byte frame.
func BenchmarkMessage(b *testing.B) {
	frame := durableFrame(rand.Uint64())
	frame.Payload, frame.Headers = make([]byte, 200), nil
	message := encodeFrames(frame)
	s := subscription{&recorder{runs: make([]frameRun, 0, 1)}}
	r := s.StreamHandler.(*recorder)
	b.ReportAllocs()
	for b.Loop() {
		r.runs = r.runs[:0]
		if err := s.handleMessage(message, time.Time{}); err != nil {
			b.Fatal(err)
		}
	}
}
