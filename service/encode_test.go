package service

import (
	"bytes"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func encodeCases() map[string]backlog.Frame {
	position := backlog.Position{Epoch: 41, Sequence: 7}
	allBytes := make([]byte, 256)
	for i := range allBytes {
		allBytes[i] = byte(i)
	}
	headers := map[string]string{}
	for i := range backlog.MaxHeaders {
		headers[strings.Repeat("h", i+1)] = strings.Repeat("v", i*5)
	}
	return map[string]backlog.Frame{
		"zero value":    {},
		"position only": {Position: position},
		"maximum values": {
			Position: backlog.Position{Epoch: backlog.MaxPositionValue, Sequence: backlog.MaxPositionValue},
			Created:  time.Date(9999, 12, 31, 23, 59, 59, 999_999_000, time.UTC),
		},
		"created before 1970":     {Position: position, Created: time.Date(1969, 1, 1, 0, 0, 0, 1000, time.UTC)},
		"zero nanoseconds":        {Position: position, Created: time.Unix(1_700_000_000, 0).UTC()},
		"all byte values":         {Position: position, Payload: allBytes},
		"large payload":           {Position: position, Payload: bytes.Repeat([]byte{0xff}, 1<<20)},
		"content and event types": {Position: position, ContentType: "text/plain", EventType: "düsseldorf"},
		"empty header":            {Position: position, Headers: map[string]string{"empty": ""}},
		"many headers":            {Position: position, Headers: headers},
		"varint boundaries":       {Position: position, Payload: make([]byte, 127), ContentType: strings.Repeat("c", 128)},
		"ephemeral":               {Position: position, Ephemeral: true},
		"ephemeral with all fields": {
			Position: position, Ephemeral: true, Payload: bytes.Repeat([]byte("p"), 200), ContentType: "c", EventType: "e",
			Headers: map[string]string{"b": "2", "a": "1"}, Created: time.Unix(1, 5000).UTC(),
		},
		"all fields": {
			Position: position, Payload: []byte("p"), ContentType: "c", EventType: "e",
			Headers: map[string]string{"b": "2", "a": "1"}, Created: time.Unix(1, 5000).UTC(),
		},
	}
}

func TestEncodeFrame_MatchesProtoMarshal(t *testing.T) {
	t.Parallel()
	for name, frame := range encodeCases() {
		t.Run(name, func(t *testing.T) {
			message := &fanfarev1.SubscribeResponse{Frames: []*fanfarev1.Frame{frameProto(frame)}}
			want, err := proto.MarshalOptions{Deterministic: true}.Marshal(message)
			require.NoError(t, err)
			got := EncodeFrame(frame)
			require.Equal(t, want, got)
			require.Equal(t, len(got), cap(got), "EncodeFrame must allocate exactly the encoded size")
		})
	}
}

// FuzzEncodeFrame compares EncodeFrame with proto.Marshal for arbitrary frames.
func FuzzEncodeFrame(f *testing.F) {
	f.Add(uint64(1), uint64(2), false, []byte("payload"), "type", "event", "name", "value", int64(5))
	f.Add(uint64(1), uint64(2), true, []byte("payload"), "type", "event", "name", "value", int64(5))
	f.Add(uint64(0), uint64(math.MaxUint64), false, []byte{}, "", "", "", "", int64(-1))
	f.Fuzz(func(t *testing.T, epoch, sequence uint64, ephemeral bool, payload []byte, contentType, eventType, headerName, headerValue string, micros int64) {
		frame := backlog.Frame{
			Position:  backlog.Position{Epoch: epoch, Sequence: sequence},
			Ephemeral: ephemeral,
			Payload:   payload, ContentType: strings.ToValidUTF8(contentType, ""), EventType: strings.ToValidUTF8(eventType, ""),
			Headers: map[string]string{strings.ToValidUTF8(headerName, ""): strings.ToValidUTF8(headerValue, "")},
			Created: time.UnixMicro(micros).UTC(),
		}
		want, err := proto.MarshalOptions{Deterministic: true}.Marshal(
			&fanfarev1.SubscribeResponse{Frames: []*fanfarev1.Frame{frameProto(frame)}})
		require.NoError(t, err)
		require.Equal(t, want, EncodeFrame(frame))
	})
}
