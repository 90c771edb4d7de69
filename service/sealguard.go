package service

import (
	"hash/maphash"
	"sync"

	"google.golang.org/grpc/codes"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// maxRememberedFailures limits the failed frames that one PublishPipeline call remembers.
const maxRememberedFailures = 4096

// sealGuard keeps a PublishPipeline call from sealing a stream that lacks one of the call's frames.
//
// The store can reject a frame and commit the next one, even in the same transaction. A sealing
// frame therefore waits until the earlier frames of its stream have results, and later frames of
// that stream wait behind it. Other streams do not wait. The zero value is ready to use.
type sealGuard struct {
	mu sync.Mutex // guards the fields below; never held while a frame starts
	// streams holds the streams that have frames without a result.
	streams map[streamHash]*guardedStream
	// failed holds the frames that have failed and have not succeeded since, and failures counts
	// them for each stream.
	failed   map[frameHash]struct{}
	failures map[streamHash]int
	// overflowed is set once a failure has not fit in failed. Any stream may then be incomplete.
	overflowed bool
}

// The guard keeps hashes, because the fields of an invalid frame can have megabytes.
type (
	streamHash uint64
	frameHash  uint64
)

var guardSeed = maphash.MakeSeed()

type guardedStream struct {
	// running counts the frames that have started, and held has those that have not.
	running int
	held    []*guardedFrame
	// starting is true while a goroutine starts the held frames, in order.
	starting bool
}

type guardedFrame struct {
	stream streamHash
	// identity is the same for a frame and its resend.
	identity frameHash
	// required is true if the stream is incomplete without the frame.
	required bool
	// checked is true for a seal that needs a complete stream.
	checked bool
	// start submits the frame, or rejects it if refusal is not nil. It must not block, and
	// [sealGuard.finish] must be called once the frame has a result.
	start func(refusal error)
}

func newGuardedFrame(requestID uint64, f *fanfarev1.FrameInput, allowIncomplete bool) *guardedFrame {
	stream := streamHash(maphash.Comparable(guardSeed, [...]string{f.GetChannel(), f.GetScope()}))
	identity := struct {
		stream             streamHash
		key                string
		requestID, payload uint64
	}{stream: stream, key: f.GetIdempotencyKey()}
	if identity.key == "" {
		// Neither is enough alone: a text repeats its words, and request IDs need not be unique.
		identity.requestID, identity.payload = requestID, maphash.Bytes(guardSeed, f.GetPayload())
	}
	return &guardedFrame{
		stream:   stream,
		identity: frameHash(maphash.Comparable(guardSeed, identity)),
		// After a failed seal, the client may seal with another frame.
		required: !f.GetEphemeral() && !f.GetSeal(),
		checked:  f.GetSeal() && !allowIncomplete,
	}
}

// add starts f, now or when the earlier frames of its stream allow it.
func (g *sealGuard) add(f *guardedFrame) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.streams == nil {
		g.streams, g.failed, g.failures = map[streamHash]*guardedStream{}, map[frameHash]struct{}{}, map[streamHash]int{}
	}
	s := g.streams[f.stream]
	if s == nil {
		s = &guardedStream{}
		g.streams[f.stream] = s
	}
	s.held = append(s.held, f)
	g.startHeldLocked(f.stream, s)
}

// finish records the result of a frame that has started. err is nil if it was published.
func (g *sealGuard) finish(f *guardedFrame, err *rpcError) {
	g.mu.Lock()
	defer g.mu.Unlock()
	switch _, known := g.failed[f.identity]; {
	case !f.required:
	case err == nil && known:
		delete(g.failed, f.identity)
		if g.failures[f.stream]--; g.failures[f.stream] == 0 {
			delete(g.failures, f.stream)
		}
	case err == nil, known, err.reason == fanfarev1.ErrorReason_ERROR_REASON_STREAM_SEALED:
		// A frame that came after a seal is not missing from the stream's next epoch.
	case len(g.failed) == maxRememberedFailures:
		g.overflowed = true
	default:
		g.failed[f.identity] = struct{}{}
		g.failures[f.stream]++
	}
	s := g.streams[f.stream]
	s.running--
	g.startHeldLocked(f.stream, s)
}

// startHeldLocked releases the lock around each start, because the store may call finish at once.
func (g *sealGuard) startHeldLocked(stream streamHash, s *guardedStream) {
	if s.starting {
		return
	}
	s.starting = true
	for len(s.held) > 0 && (!s.held[0].checked || s.running == 0) {
		f := s.held[0]
		s.held[0], s.held = nil, s.held[1:]
		s.running++
		refusal := g.refusalLocked(f)
		func() {
			g.mu.Unlock()
			defer g.mu.Lock() // also after a panic, for the caller's deferred Unlock
			f.start(refusal)
		}()
	}
	s.starting = false
	if s.running == 0 {
		delete(g.streams, stream)
	}
}

func (g *sealGuard) refusalLocked(f *guardedFrame) error {
	var cause string
	switch {
	case !f.checked:
		return nil
	case g.failures[f.stream] > 0:
		cause = "an earlier frame of the stream failed on this call; resend that frame first"
	case g.overflowed:
		cause = "too many frames failed on this call to tell whether the stream is complete; use a new call"
	default:
		return nil
	}
	return &rpcError{
		code: codes.FailedPrecondition, reason: fanfarev1.ErrorReason_ERROR_REASON_STREAM_INCOMPLETE,
		message: "stream not sealed because " + cause + ", or set allow_incomplete_seal",
	}
}
