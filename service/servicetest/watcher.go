package servicetest

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// WatcherConfig configures a Watcher. Prefix and Client are required.
type WatcherConfig struct {
	Prefix backlog.Prefix
	// Client returns the client for the next call.
	Client func() fanfarev1.FanfareServiceClient
	// ReconnectEvery, if positive, is the longest time after which the watcher replaces a call that has
	// sent its set.
	ReconnectEvery time.Duration
	// ReadDelay is a delay after each response, to simulate a slow reader.
	ReadDelay time.Duration
	// MayLoseCommits allows a stream to go backwards.
	MayLoseCommits bool
}

// Head identifies the newest frame of a stream.
type Head struct {
	Position backlog.Position
	Content  Content
}

// WatcherState is what a Watcher has observed.
type WatcherState struct {
	// Heads is the current map, by scope.
	Heads map[string]Head
	Live  bool
	// Sets, Changes and Removals count complete sets, and the frames and removals that followed them.
	Sets, Changes, Removals int
}

// Watcher keeps a live map across calls. It fails the test if a stream goes backwards, or if a call fails
// permanently. It is safe for concurrent use.
type Watcher struct {
	t   testing.TB
	cfg WatcherConfig
	// newest has each stream's latest frame, also after a removal. retired has the earlier stream epochs.
	newest  map[string]*fanfarev1.WatchChange
	retired map[uint64]bool

	mu    sync.Mutex // guards state
	state WatcherState
}

// StartWatcher starts a Watcher that runs until the test ends.
func StartWatcher(t testing.TB, cfg WatcherConfig) *Watcher {
	w := &Watcher{t: t, cfg: cfg, newest: map[string]*fanfarev1.WatchChange{}, retired: map[uint64]bool{}}
	var task sync.WaitGroup
	t.Cleanup(task.Wait)
	task.Go(func() {
		for ctx := t.Context(); ctx.Err() == nil; wait.Sleep(ctx, 50*time.Millisecond) {
			if err := w.call(ctx); !IsNilOrTransient(err) {
				t.Errorf("watch of %s: %v", cfg.Prefix, err)
				return
			}
		}
	})
	return w
}

// State returns a copy of the current state.
func (w *Watcher) State() WatcherState {
	w.mu.Lock()
	defer w.mu.Unlock()
	state := w.state
	state.Heads = maps.Clone(state.Heads)
	return state
}

func (w *Watcher) call(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	call, err := w.cfg.Client().Watch(ctx, &fanfarev1.WatchRequest{Channel: w.cfg.Prefix.Channel, ScopePrefix: w.cfg.Prefix.ScopePrefix})
	heads, synced := map[string]Head{}, false
	for err == nil {
		var response *fanfarev1.WatchResponse
		response, err = call.Recv()
		w.mu.Lock()
		w.applyLocked(heads, response.GetChanges(), synced)
		switch {
		case err != nil:
			w.state.Live = false
		case response.GetStatus() != nil:
			w.state.Live = response.GetStatus().GetListening()
		case response.GetSynced() != nil:
			w.state.Heads, w.state.Live, synced = heads, true, true
			if w.state.Sets++; w.cfg.ReconnectEvery > 0 {
				time.AfterFunc(rand.N(w.cfg.ReconnectEvery), cancel)
			}
		}
		w.mu.Unlock()
		wait.Sleep(ctx, w.cfg.ReadDelay)
	}
	if ctx.Err() != nil {
		return nil
	}
	return err
}

func (w *Watcher) applyLocked(heads map[string]Head, changes []*fanfarev1.WatchChange, synced bool) {
	for _, change := range changes {
		scope, old := change.GetScope(), w.newest[change.GetScope()]
		if change.GetFrame() == nil {
			delete(heads, scope)
			w.state.Removals++
			continue
		}
		if synced {
			w.state.Changes++
		}
		head, reopened := headOf(change.GetFrame()), change.GetStreamEpoch() != old.GetStreamEpoch()
		backwards := w.retired[change.GetStreamEpoch()] || !reopened && head.Position.Sequence < old.GetFrame().GetPosition().GetSequence()
		if backwards && !w.cfg.MayLoseCommits {
			w.t.Errorf("watch of %s: scope %q went back from %v to %s", w.cfg.Prefix, scope, old.GetFrame().GetPosition(), head.Position)
		}
		if reopened {
			w.retired[old.GetStreamEpoch()] = true
		}
		heads[scope], w.newest[scope] = head, change
	}
}

func headOf(frame *fanfarev1.Frame) Head {
	return Head{backlog.Position{Epoch: frame.GetPosition().GetEpoch(), Sequence: frame.GetPosition().GetSequence()}, ContentOfReceived(frame)}
}

// ReplayHeads returns the frame that a new subscription replays last, for each stream under a prefix.
// Once writes stop, every watcher must equal it.
func ReplayHeads(ctx context.Context, client fanfarev1.FanfareServiceClient, prefix backlog.Prefix) (map[string]Head, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	heads := map[string]Head{}
	for request := (&fanfarev1.ListStreamsRequest{Channel: prefix.Channel}); ; {
		page, err := client.ListStreams(ctx, request)
		if err != nil {
			return nil, err
		}
		for _, stream := range page.GetStreams() {
			if !strings.HasPrefix(stream.GetScope(), prefix.ScopePrefix) {
				continue
			}
			call, err := client.Subscribe(ctx, &fanfarev1.SubscribeRequest{Channel: prefix.Channel, Scope: stream.GetScope(), Start: &fanfarev1.SubscribeRequest_Last{Last: 1}})
			for response := (&fanfarev1.SubscribeResponse{}); err == nil && response.GetCaughtUp() == nil && response.GetClosed() == nil; {
				response, err = call.Recv()
				for _, frame := range response.GetFrames() {
					heads[stream.GetScope()] = headOf(frame)
				}
			}
			if err != nil {
				return nil, fmt.Errorf("replay scope %q: %w", stream.GetScope(), err)
			}
		}
		if request.PageToken = page.GetNextPageToken(); request.GetPageToken() == "" {
			return heads, nil
		}
	}
}
