package backlog

import "testing"

func TestLoaded_KeepContiguous(t *testing.T) {
	head := Position{Epoch: 7, Sequence: 9}
	startPosition := Position{Epoch: 7, Sequence: 4}
	for _, tt := range []struct {
		name       string
		stored     []uint64 // sequences of the frames that the store returned
		wantFirst  uint64   // first sequence kept; 10 (past the head) if no frame is kept
		wantBefore Position // the position just before the first frame kept
	}{
		{"nothing missing", []uint64{5, 6, 7, 8, 9}, 5, startPosition},
		{"oldest frames missing", []uint64{7, 8, 9}, 7, Position{Epoch: 7, Sequence: 6}},
		{"middle frame missing", []uint64{5, 6, 8, 9}, 8, Position{Epoch: 7, Sequence: 7}},
		{"oldest and middle frames missing", []uint64{6, 8, 9}, 8, Position{Epoch: 7, Sequence: 7}},
		{"newest frame missing", []uint64{5, 6, 7, 8}, 10, head},
		{"frame beyond the head", []uint64{5, 6, 7, 8, 9, 10}, 5, startPosition},
		{"all missing", nil, 10, head},
	} {
		l := Loaded{State: StreamState{Head: head}, Before: startPosition}
		for _, sequence := range tt.stored {
			l.Frames = append(l.Frames, Frame{Position: Position{Epoch: 7, Sequence: sequence}})
		}
		l.KeepContiguous()
		if n := uint64(len(l.Frames)); n != head.Sequence+1-tt.wantFirst || (n > 0 && l.Frames[0].Position.Sequence != tt.wantFirst) || l.Before != tt.wantBefore {
			t.Errorf("%s: got frames %v after %v, want frames from sequence %d after %v", tt.name, l.Frames, l.Before, tt.wantFirst, tt.wantBefore)
		}
	}
}
