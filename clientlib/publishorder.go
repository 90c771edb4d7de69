package clientlib

import (
	"fmt"

	"google.golang.org/grpc/codes"
)

// streamOrder prevents or detects the reordering of a stream's frames by resends.
//
// The server may reject a frame and store the next one. If both responses are lost, the
// publisher resends both, and the first is stored after the second. The only evidence is that
// the second returns as a duplicate with a lower sequence, possibly several RPCs later. The
// stream's unresolved frames therefore share a streamOrder, which lives as long as they do.
type streamOrder struct {
	// lastPublishedID is the newest frame that the server has acknowledged.
	lastPublishedID uint64
	// lastUncertainID is the newest frame whose response reported an unknown outcome.
	lastUncertainID uint64
	// resentSequence is the sequence of the newest successful frame if it was resent, or else
	// zero. Epochs are ignored, because they change when the database restarts.
	resentSequence uint64
}

// overtaken reports whether f must not be resent because a later frame was published. For an
// ephemeral frame the possibility is enough, because it has no sequence to check afterwards.
func (o *streamOrder) overtaken(f *Pending) bool {
	return f.id < o.lastPublishedID || f.input.Ephemeral && f.id < o.lastUncertainID
}

// acknowledge records that f was published. It returns an error that matches ErrOutOfOrder if f
// may be out of order with a frame that has already succeeded.
func (o *streamOrder) acknowledge(f *Pending, position Position, duplicate bool) error {
	// The stores acknowledge a stream's frames in order, so keeping every sequence just to verify
	// a late acknowledgment is not worth the memory.
	late := f.id < o.lastPublishedID
	o.lastPublishedID = max(o.lastPublishedID, f.id)
	switch {
	case f.sends == 1 || f.input.Ephemeral:
		if !late {
			o.resentSequence = 0
		}
	case late || duplicate && position.Sequence < o.resentSequence:
		return &Error{
			Code: codes.Unknown, Reason: ReasonOutcomeUnknown, Position: position, cause: ErrOutOfOrder,
			Message: fmt.Sprintf("%v, at position %s; read the stream to check its order", ErrOutOfOrder, position),
		}
	default:
		o.resentSequence = position.Sequence
	}
	return nil
}
