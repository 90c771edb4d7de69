package service

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
)

const (
	// revocationReadsPerMaxAge gives one read every 2 s with the default maximum age of 10 s.
	revocationReadsPerMaxAge = 5
	// revocationReadTimeout applies to each page. Two reads can time out, for example on
	// unreachable replicas, before the revocations are stale.
	revocationReadTimeout = 3 * time.Second
	revocationRetryDelay  = 250 * time.Millisecond
)

// RevocationReader keeps the revocations of a replica or an edge current. It polls the store,
// because a silent subscription looks the same as one with nothing to report. All fields are
// required.
type RevocationReader struct {
	Revocations *auth.Revocations
	// Read reads a page from the store, not from a cache.
	Read func(context.Context, *fanfarev1.ReadFramesRequest) (*fanfarev1.ReadFramesResponse, error)
	// Watch subscribes to the stream and calls wake for each event, until ctx is canceled or the
	// subscription ends. It only makes the next read start sooner.
	Watch func(ctx context.Context, wake func())
	// OnResult is called after each attempt to catch up, with nil if it succeeded.
	OnResult func(error)
	Logger   *slog.Logger
	Loops    *backlog.Loops

	after *fanfarev1.Position // nil before the first page
}

// Run reads until ctx is canceled, and then returns nil.
func (r *RevocationReader) Run(ctx context.Context) error {
	interval := r.Revocations.MaxAge() / revocationReadsPerMaxAge
	wakeup := make(chan struct{}, 1)
	var watching sync.WaitGroup
	defer watching.Wait()
	watching.Go(func() {
		for ; ctx.Err() == nil; wait.Sleep(ctx, interval) {
			r.Watch(ctx, func() { wait.Signal(wakeup) })
		}
	})
	loop := r.Loops.Add("revocations")
	for failing := false; ; {
		due := time.After(interval)
		loop.Begin()
		err := r.catchUp(ctx)
		loop.End(err)
		if ctx.Err() != nil {
			return nil
		}
		if err != nil && !failing {
			r.Logger.Warn("cannot read revocations; retrying", "error", err)
		}
		r.OnResult(err)
		failing = err != nil
		if failing {
			wait.Sleep(ctx, revocationRetryDelay)
			continue
		}
		select {
		case <-due:
		case <-wakeup:
		case <-ctx.Done():
		}
	}
}

// catchUp reads the frames that are new since the last call. Reading continues after a Gap: the
// revocations in memory stay valid, and after a failover or restore the page starts over with the
// oldest stored frame.
func (r *RevocationReader) catchUp(ctx context.Context) error {
	for {
		start := time.Now()
		readCtx, cancel := context.WithTimeout(ctx, revocationReadTimeout)
		page, err := r.Read(readCtx, &fanfarev1.ReadFramesRequest{Channel: backlog.RevocationChannel, After: r.after})
		cancel()
		if err != nil {
			return err
		}
		// Unlike expired revocations, missing rows are within the backlog.
		if gap := page.GetGap(); gap != nil && gap.GetResumeAfter().GetSequence() >= gap.GetOldest() {
			r.Logger.Error("revocations were deleted from the store; revoke their subjects again", "last_sequence", gap.GetResumeAfter().GetSequence())
		}
		for _, f := range page.GetFrames() {
			r.Revocations.Add(string(f.GetPayload()), f.GetCreated().AsTime(), backlog.RevokedUntil(f.GetHeaders()))
		}
		advanced := !proto.Equal(r.after, page.GetNext())
		r.after = page.GetNext()
		switch {
		case r.after.GetSequence() >= page.GetHead().GetSequence():
			r.Revocations.MarkCurrent(start)
			return nil
		case !advanced:
			return fmt.Errorf("no progress after sequence %d of %d", r.after.GetSequence(), page.GetHead().GetSequence())
		}
	}
}
