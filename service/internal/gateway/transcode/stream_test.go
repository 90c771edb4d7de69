package transcode

import (
	"bytes"
	"encoding/binary"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"connectrpc.com/connect"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoregistry"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const (
	largeFrameBytes = 256 << 10
	// flagEndStream marks the final message of a Connect stream.
	flagEndStream = 2
)

func frameResponse(payloadBytes int) *fanfarev1.SubscribeResponse {
	return &fanfarev1.SubscribeResponse{Frames: []*fanfarev1.Frame{{Payload: make([]byte, payloadBytes)}}}
}

func TestServeStream_AcquiresAndReleasesSlot(t *testing.T) {
	t.Parallel()
	var limitReached, slotReleased atomic.Bool
	f := newFixture(t, fakeServer{}, Config{AcquireStream: func(*http.Request, Method) (func(), error) {
		if limitReached.Load() {
			return nil, &LimitError{Message: "too many streams"}
		}
		return func() { slotReleased.Store(true) }, nil
	}})
	stream := f.subscribe(t)
	require.False(t, stream.Receive())
	require.NoError(t, stream.Err())
	testenv.Eventually(t, "the slot is released", slotReleased.Load)

	limitReached.Store(true)
	stream = f.subscribe(t)
	require.False(t, stream.Receive())
	require.Equal(t, connect.CodeResourceExhausted, connect.CodeOf(stream.Err()))
	f.requireRejectedBeforeBodyRead(t, subscribeMethod, "application/connect+json", 200)
}

func TestServeStream_RejectsMalformedRequest(t *testing.T) {
	t.Parallel()
	f := newFixture(t, fakeServer{}, Config{})
	validBody := withEnvelope(0, []byte("{}"))
	for name, tc := range map[string]struct {
		codec, encoding string
		body            []byte
	}{
		"empty body":         {"json", "", nil},
		"no envelope":        {"json", "", []byte("{}")},
		"truncated":          {"json", "", validBody[:len(validBody)-1]},
		"two messages":       {"json", "", bytes.Repeat(validBody, 2)},
		"invalid JSON":       {"json", "", withEnvelope(0, []byte("{"))},
		"invalid protobuf":   {"proto", "", withEnvelope(0, []byte("\xff\xff\xff"))},
		"end-of-stream flag": {"json", "", withEnvelope(flagEndStream, []byte("{}"))},
		"undeclared gzip":    {"json", "", withEnvelope(flagCompressed, compress(t, "{}"))},
		"invalid gzip":       {"json", "gzip", withEnvelope(flagCompressed, []byte("{}"))},
		"oversized gzip":     {"json", "gzip", withEnvelope(flagCompressed, compress(t, paddedJSON(maxStreamingRequestBytes+1)))},
	} {
		t.Run(name, func(t *testing.T) {
			for protocol, encodingHeader := range map[string]string{"connect": "Connect-Content-Encoding", "grpc-web": "Grpc-Encoding"} {
				r := f.post(t, subscribeMethod, "application/"+protocol+"+"+tc.codec, bytes.NewReader(tc.body), encodingHeader, tc.encoding)
				r.requireCode(t, connect.CodeInvalidArgument)
			}
		})
	}
	f.requireRejectedBeforeBodyRead(t, subscribeMethod, "application/json", 415)
	f.requireBudgetsReleased(t)
}

// This test is not parallel, because it measures the heap of the whole process.
func TestServeStream_IdleStreamsRetainNoMessages(t *testing.T) {
	testenv.MeasuresMemory(t)
	const streams = 10
	f := newFixture(t, fakeServer{responses: []*fanfarev1.SubscribeResponse{frameResponse(largeFrameBytes)}, beforeReturn: blockUntilDone}, Config{})
	subscribe := func() {
		body := bytes.NewReader(withEnvelope(0, []byte("{}")))
		response, err := f.client.Do(f.newRequest(t, subscribeMethod, "application/connect+json; charset=UTF-8", body))
		require.NoError(t, err)
		t.Cleanup(func() { _ = response.Body.Close() })
		var envelope struct {
			Flags byte
			Size  uint32
		}
		require.NoError(t, binary.Read(response.Body, binary.BigEndian, &envelope))
		require.Greater(t, int(envelope.Size), largeFrameBytes)
		_, err = io.CopyN(io.Discard, response.Body, int64(envelope.Size))
		require.NoError(t, err)
	}
	subscribe() // warm up, so that one-time allocations are not measured
	before := testenv.LiveHeap()
	for range streams {
		subscribe()
	}
	f.requireBudgetsReleased(t)
	requireMemoryReleased(t, f.handler.jsonMemory)
	// If each stream retained its frame, the heap would grow by at least
	// streams*largeFrameBytes.
	require.Less(t, testenv.LiveHeap()-before, streams*largeFrameBytes*3/4)
}

func TestServeStream_LimitsResponseMemory(t *testing.T) {
	t.Parallel()
	server := fakeServer{responses: []*fanfarev1.SubscribeResponse{{}, frameResponse(largeFrameBytes), {}}}
	receiveAll := func(f *fixture) (count int, err error) {
		stream := f.subscribe(t, connect.WithProtoJSON())
		for stream.Receive() {
			count++
		}
		return count, stream.Err()
	}
	count, err := receiveAll(newFixture(t, server, Config{}))
	require.NoError(t, err)
	require.Equal(t, 3, count)

	f := newFixture(t, server, Config{WriteTimeout: time.Millisecond})
	// WriteTimeout limits both network writes and the wait for memory. Bypass the network, so
	// that only the wait for memory can time out.
	f.client = &http.Client{Transport: recorderTransport{f.handler}}
	acquireAllMemory(t, f.handler.jsonMemory)
	count, err = receiveAll(f)
	requireRPCError(t, err, connect.CodeResourceExhausted, "LIMIT_REACHED")
	require.Equal(t, 1, count, "only the message before the large one is delivered")
}

func newJSONWriterWithRecorder() (*jsonStreamWriter, *httptest.ResponseRecorder) {
	recorder := httptest.NewRecorder()
	recorder.Header().Set("Content-Type", "application/connect+proto")
	_, responseType := methodTypes(subscribeMethod)
	return &jsonStreamWriter{
		ResponseWriter: recorder, mediaType: "application/connect+json", messageType: responseType,
		json: newJSONCodec(protoregistry.GlobalTypes, true), reservation: &reservation{},
	}, recorder
}

func TestJSONStreamWriter_AcceptsAnyChunkSize(t *testing.T) {
	t.Parallel()
	var input, want []byte
	for _, response := range []*fanfarev1.SubscribeResponse{{}, frameResponse(7), {}} {
		asProto, err := proto.Marshal(response)
		require.NoError(t, err)
		asJSON, err := newJSONCodec(protoregistry.GlobalTypes, true).MarshalAppend(nil, response)
		require.NoError(t, err)
		input, want = append(input, withEnvelope(0, asProto)...), append(want, withEnvelope(0, asJSON)...)
	}
	end := withEnvelope(flagEndStream, []byte("{}"))
	input, want = append(input, end...), append(want, end...)

	for size := 1; size <= len(input); size++ {
		w, recorder := newJSONWriterWithRecorder()
		for chunk := range slices.Chunk(input, size) {
			_, err := w.Write(chunk)
			require.NoError(t, err)
		}
		require.Equal(t, string(want), recorder.Body.String(), "chunk size %d", size)
		require.Equal(t, "application/connect+json", recorder.Result().Header.Get("Content-Type"))
	}
}

func TestJSONStreamWriter_EarlyFlushSetsContentType(t *testing.T) {
	t.Parallel()
	w, recorder := newJSONWriterWithRecorder()
	w.Flush()
	require.True(t, recorder.Flushed)
	require.Equal(t, "application/connect+json", recorder.Result().Header.Get("Content-Type"))
}

// recorderTransport calls a handler directly, so write deadlines have no effect.
type recorderTransport struct{ handler http.Handler }

func (rt recorderTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	defer r.Body.Close()
	w := httptest.NewRecorder()
	rt.handler.ServeHTTP(w, r.Clone(r.Context()))
	return w.Result(), nil
}
