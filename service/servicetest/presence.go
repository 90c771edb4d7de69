package servicetest

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// PresenceHistory records one client's view of a stream's members. It is not safe for
// concurrent use.
type PresenceHistory struct {
	Stream    backlog.StreamName
	Snapshots []PresenceSnapshot
	// Diffs follow the first snapshot.
	Diffs []PresenceDiff
}

// PresenceSnapshot is a response from GetPresence.
type PresenceSnapshot struct {
	Position backlog.Position
	Members  map[string]string // info by name
}

// PresenceDiff is a frame of the stream of presence changes.
type PresenceDiff struct {
	Position backlog.Position
	backlog.PresenceDiff
}

// Observe takes a snapshot, and then reads the diffs that lead up to it. It can be called again
// after a transient error.
func (h *PresenceHistory) Observe(ctx context.Context, client fanfarev1.FanfareServiceClient) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	response, err := client.GetPresence(ctx, &fanfarev1.GetPresenceRequest{Channel: h.Stream.Channel, Scope: h.Stream.Scope})
	if err != nil {
		return err
	}
	snapshot := PresenceSnapshot{positionOf(response.GetPosition()), map[string]string{}}
	for _, m := range response.GetMembers() {
		snapshot.Members[m.GetName()] = m.GetInfo()
	}
	h.Snapshots = append(h.Snapshots, snapshot)

	last := h.Snapshots[0].Position
	if n := len(h.Diffs); n > 0 {
		last = h.Diffs[n-1].Position
	}
	call, err := client.Subscribe(ctx, &fanfarev1.SubscribeRequest{
		Channel: h.Stream.Presence().Channel, Scope: h.Stream.Scope,
		Start: &fanfarev1.SubscribeRequest_After{After: &fanfarev1.Position{Epoch: last.Epoch, Sequence: last.Sequence}},
	})
	if err != nil {
		return err
	}
	for last.Sequence < snapshot.Position.Sequence {
		response, err := call.Recv()
		if err != nil {
			return err
		}
		for _, frame := range response.GetFrames() {
			last = positionOf(frame.GetPosition())
			diff := PresenceDiff{Position: last}
			if err := json.Unmarshal(frame.GetPayload(), &diff.PresenceDiff); err != nil {
				return fmt.Errorf("diff %s: %w", last, err)
			}
			h.Diffs = append(h.Diffs, diff)
		}
	}
	return nil
}

// Presence returns the check of histories whose last call to Observe succeeded.
func Presence(histories ...*PresenceHistory) Guarantee {
	const definition = "A snapshot of a stream's members plus the diffs that follow it equals every later snapshot, and each member's joins and leaves alternate."
	return Guarantee{"Presence", definition, func(Run) []string {
		var v violations
		for _, h := range histories {
			h.check(&v)
		}
		return v
	}}
}

func (h *PresenceHistory) check(v *violations) {
	position, members, diffs := h.Snapshots[0].Position, maps.Clone(h.Snapshots[0].Members), h.Diffs
	apply := func(change, name string, wantPresent bool) {
		if _, present := members[name]; present != wantPresent {
			v.add("%s at %s: %q %s while present = %t", h.Stream, position, name, change, present)
		}
	}
	for _, snapshot := range h.Snapshots[1:] {
		for ; len(diffs) > 0 && diffs[0].Position.Sequence <= snapshot.Position.Sequence; diffs = diffs[1:] {
			diff := diffs[0]
			if diff.Position.Sequence != position.Sequence+1 {
				v.add("%s: diff %s follows %s", h.Stream, diff.Position, position)
			}
			position = diff.Position
			for _, m := range diff.Joined {
				apply("joined", m.Name, false)
				members[m.Name] = m.Info
			}
			for _, m := range diff.Updated {
				apply("was updated", m.Name, true)
				members[m.Name] = m.Info
			}
			for _, name := range diff.Left {
				apply("left", name, true)
				delete(members, name)
			}
			if diff.Count != len(members) {
				v.add("%s at %s: count is %d, want %d", h.Stream, position, diff.Count, len(members))
			}
		}
		if snapshot.Position != position || !maps.Equal(snapshot.Members, members) {
			v.add("%s: the snapshot at %s has %v, but the diffs up to %s give %v", h.Stream, snapshot.Position, snapshot.Members, position, members)
		}
	}
}
