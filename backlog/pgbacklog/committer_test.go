package pgbacklog

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

func TestCommitter_GroupsWaitingFrames(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{})
		p := newTestPublisher(t, c)
		p.publish(t.Context(), "a1")
		first := f.next().expect(t, "batch: a1")
		p.publish(t.Context(), "a2", "b1", "a3")
		f.requireIdle() // one batch at a time
		first.commit()
		p.expect(nil, "a1")
		p.expectPending("a2", "b1", "a3")
		f.next().expect(t, "batch: a2 b1 a3").commit()
		p.expect(nil, "a2", "b1", "a3")
		f.requireIdle()
	})
}

// After a transaction has waited for another replica's lock, the committer delays the next
// batch to collect more frames. The expected delays follow from the formula that
// nextBatchDelayLocked applies after each commit:
//
//	target = min((delay+lockWait)*4/5, maxBatchDelay)
//	delay += (target - delay) / 3
func TestCommitter_DelaysBatchAfterLockWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{MaxBatchFrames: 3, MaxBatchBytes: 100})
		p := newTestPublisher(t, c)
		p.publish(t.Context(), "a0")
		tx := f.next()
		const ms = time.Millisecond
		for i, step := range []struct {
			lockWait, wantDelay time.Duration
			queued              []string
		}{
			{0, 0, []string{"a1"}},
			{time.Second, maxBatchDelay / 3, []string{"a2"}},
			{time.Second, 0, []string{"c2", "c3", "c4"}}, // no delay, because the batch has MaxBatchFrames
			{45 * ms / 4, 3 * ms, []string{"a3"}},
			{3 * ms / 4, 3 * ms, []string{"a4"}}, // this lock wait leaves the delay unchanged
			{0, 28 * ms / 10, []string{"a5"}},
			{time.Second, 0, []string{strings.Repeat("a1", 50)}}, // no delay, because the batch has MaxBatchBytes
		} {
			want := step.queued
			p.publish(t.Context(), want...)
			c.lockWaitMicros.Store(step.lockWait.Microseconds())
			tx.commit()
			if step.wantDelay > 0 {
				time.Sleep(step.wantDelay - 1)
				latePayload := fmt.Sprint("b", i)
				p.publish(t.Context(), latePayload)
				want = append(want, latePayload)
				f.requireIdle()
				time.Sleep(time.Nanosecond)
			}
			tx = f.next().expect(t, "batch: "+strings.Join(want, " "))
		}

		// The sequencer, which publishes frames from the outbox table, takes the same lock.
		// If this replica's sequencer has run, it may have caused the wait, so the
		// committer ignores the lock wait and does not delay the batch.
		p.publish(t.Context(), "c1")
		c.lockWaitMicros.Store(time.Second.Microseconds())
		c.sequencerRan.Store(true)
		tx.commit()
		f.next().expect(t, "batch: c1").commit()
	})
}

func TestCommitter_BatchLimits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{MaxBatchFrames: 3, MaxBatchBytes: 100})
		p := newTestPublisher(t, c)
		large := "a1" + strings.Repeat("x", 200)
		p.publish(t.Context(), "b1")
		f.next().commit()
		p.publish(t.Context(), "b2")
		blocker := f.next()
		p.publish(t.Context(), numberedNames("a", 2, 8)...)
		p.publish(t.Context(), large, "a9")
		blocker.commit()
		f.next().expect(t, "batch: a2 a3 a4").commit()
		f.next().expect(t, "batch: a5 a6 a7").commit()
		f.next().expect(t, "batch: a8").commit() // adding the large frame would exceed MaxBatchBytes
		f.next().expect(t, "batch: "+large).commit()
		f.next().expect(t, "batch: a9").commit()
	})
}

func TestCommitter_QueueLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{MaxQueuedFrames: 3})
		p := newTestPublisher(t, c)
		p.publish(t.Context(), "a1")
		tx := f.next()
		p.publish(t.Context(), "a2", "a3", "a4")
		p.expect(backlog.ErrPublishQueueFull, "a4")
		tx.commit()
		p.publish(t.Context(), "a5")
		f.next().expect(t, "batch: a2 a3").commit()
		f.next().expect(t, "batch: a5").commit()
		p.expect(nil, "a1", "a2", "a3", "a5")
	})
}

func TestCommitter_QueueByteLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{MaxQueuedBytes: 100})
		p := newTestPublisher(t, c)
		oversized := "a1" + strings.Repeat("x", 200)
		p.publish(t.Context(), oversized) // an empty queue accepts even an oversized item
		tx := f.next()
		p.publish(t.Context(), "a2")
		p.expect(backlog.ErrPublishQueueFull, "a2")
		tx.commit()
		p.expect(nil, oversized)
	})
}

func TestCommitter_OverloadRefusesNearDeadlines(t *testing.T) {
	const slow, fast = 250 * time.Millisecond, time.Millisecond
	three := []string{"a1", "a2", "a3"}
	for name, tt := range map[string]struct {
		commits []time.Duration
		// rate is the number of frames that arrive during each commit but the last. A batch holds two.
		rate int
		// The first waiting frame has this much time left when a batch is formed; 0 means no deadline.
		left    time.Duration
		waiting []string // arrive during the last commit
		refused bool
	}{
		"overloaded":          {[]time.Duration{slow, slow}, 3, 2*slow - 1, three, true},
		"overloaded in bytes": {[]time.Duration{slow, slow}, 3, 2*slow - 1, []string{"a1", "a2" + strings.Repeat("x", 100)}, true},
		"enough time":         {[]time.Duration{slow, slow}, 3, 2 * slow, three, false},
		"no deadline":         {[]time.Duration{slow, slow}, 3, 0, three, false},
		"one burst":           {[]time.Duration{slow, slow}, 2, slow, three, false},
		"one burst, too late": {[]time.Duration{slow, slow}, 2, slow - 1, three, true},
		"only one batch":      {[]time.Duration{slow, slow}, 2, slow - 1, three[:2], false},
		"one slow commit":     {[]time.Duration{fast, slow}, 3, slow - 1, three, false},
		"recovered":           {[]time.Duration{slow, slow, fast}, 2, slow - 1, three, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, f := startFakeCommitter(t, committerConfig{MaxBatchFrames: 2, MaxBatchBytes: 100})
				p := newTestPublisher(t, c)
				p.publish(t.Context(), "d1")
				for i, d := range tt.commits {
					tx := f.next()
					time.Sleep(d)
					if i < len(tt.commits)-1 {
						for j := range tt.rate {
							p.publish(t.Context(), fmt.Sprintf("b%d%d", i, j))
						}
					} else {
						ctx, cancel := context.WithTimeout(t.Context(), tt.left)
						defer cancel()
						if tt.left == 0 {
							ctx = t.Context()
						}
						p.publish(ctx, tt.waiting[0])
						p.publish(t.Context(), tt.waiting[1:]...)
					}
					synctest.Wait()
					tx.commit()
				}
				tx := f.next()
				require.Equal(t, !tt.refused, strings.Contains(tx.String(), "a1"), tx)
				if tt.refused {
					p.expect(backlog.ErrPublishQueueFull, "a1")
				}
			})
		})
	}
}

// A refusal says that nothing was stored, and the waits of a lane say nothing about overload.
func TestCommitter_OverloadSparesLanes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{MaxBatchFrames: 1})
		p := newTestPublisher(t, c)
		for _, payload := range []string{"b1", "b2"} {
			p.publish(t.Context(), payload)
			tx := f.next()
			time.Sleep(time.Second)
			tx.commit()
		}
		ctx, cancel := context.WithTimeout(t.Context(), 2500*time.Millisecond)
		defer cancel()
		p.publish(ctx, "a1k")
		tx := f.next()
		p.publish(ctx, "a2", "a3")
		time.Sleep(time.Second)
		tx.commit("a")
		f.next().expect(t, "lane: a1k")
		p.expectPending("a1k", "a2", "a3")
	})
}

func TestCommitter_CancelWhileQueued(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{})
		p := newTestPublisher(t, c)
		p.publish(t.Context(), "a1")
		tx := f.next()
		ctx, cancel := context.WithCancel(t.Context())
		p.publish(ctx, "a2", "b1")
		p.publish(t.Context(), "a3")
		cancel()
		p.expect(context.Canceled, "a2", "b1")
		tx.commit()
		f.next().expect(t, "batch: a3").commit()
		p.publish(ctx, "a4")
		p.expect(context.Canceled, "a4")
		f.requireIdle()
	})
}

func TestCommitter_CancelInFlight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{})
		p := newTestPublisher(t, c)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		p.publish(ctx, "a1")
		tx := f.next()
		p.publish(t.Context(), "b1")
		time.Sleep(time.Second)
		p.expect(backlog.ErrOutcomeUnknown, "a1")
		require.Equal(t, 2, c.items.Used.Count, "the canceled item must count toward the queue limit while in flight")
		tx.fail(errLockTimeout) // not retried, because its caller has canceled
		f.next().expect(t, "batch: b1").commit()
		p.expect(nil, "b1")
	})
}

func TestCommitter_RetriesLockTimeoutAtCommit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{})
		p := newTestPublisher(t, c)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		p.publish(ctx, "a1")
		tx := f.next().expect(t, "batch: a1")
		p.publish(ctx, "a2")
		tx.fail(&commitError{errLockTimeout})
		p.publish(ctx, "a3")
		time.Sleep(maxBackoff)
		f.next().expect(t, "batch: a1 a2 a3").fail(&commitError{errLockTimeout})
		time.Sleep(maxBackoff)
		f.next().expect(t, "batch: a1 a2 a3").commit()
		p.expect(nil, "a1", "a2", "a3")
	})
}

// One caller's short deadline must not shorten the retry of a batch that others share.
func TestCommitter_DeadlineDoesNotShortenRetry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{})
		c.lockTimeout.Store(int64(maxLockTimeout))
		p := newTestPublisher(t, c)
		p.publish(t.Context(), "a1")
		tx := f.next().expect(t, "batch: a1")
		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		defer cancel()
		p.publish(ctx, "b1")
		tx.fail(errLockTimeout)
		time.Sleep(minBackoff)
		tx = f.next()
		assert.Zero(t, tx.lockTimeout)
		tx.expect(t, "batch: a1 b1").fail(errLockTimeout)
		time.Sleep(2 * minBackoff)
		tx = f.next()
		assert.Zero(t, tx.lockTimeout)
		tx.expect(t, "batch: a1").commit()
		p.expect(nil, "a1")
		p.expect(context.DeadlineExceeded, "b1")
	})
}

// When the database rejects a batch because of one frame, the committer splits the batch
// repeatedly to find that frame. Only that frame may fail, and the search must take few
// transactions.
func TestCommitter_IsolatesRejectedFrame(t *testing.T) {
	for _, position := range []int{1, 77, 300, 512} {
		synctest.Test(t, func(t *testing.T) {
			c, f := startFakeCommitter(t, committerConfig{})
			p := newTestPublisher(t, c)
			p.publish(t.Context(), "a1")
			blocker := f.next()
			p.publish(t.Context(), numberedNames("b", 1, 512)...)
			blocker.commit()
			invalidPayload := numberedNames("b", position, position)[0]
			transactions := 0
			for range 100 {
				if p.completedCount() == 513 { // a1 and b1 to b512
					break
				}
				transactions++
				tx := f.next()
				if strings.Contains(tx.String()+" ", " "+invalidPayload+" ") {
					tx.fail(errInvalidData)
				} else {
					tx.commit()
				}
			}
			require.LessOrEqual(t, transactions, 40, "position=%v", position)
			for payload, err := range p.outcomes {
				require.Equal(t, payload == invalidPayload, err != nil, payload)
			}
			_, err := p.outcome(invalidPayload)
			require.NotErrorIs(t, err, backlog.ErrUnavailable)
			require.NotErrorIs(t, err, backlog.ErrOutcomeUnknown)
		})
	}
}

func TestCommitter_NoConnectionFailsQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{})
		p := newTestPublisher(t, c)
		p.publish(t.Context(), "a1")
		tx := f.next()
		p.publish(t.Context(), "a2", "b1")
		f.dialError = errors.New("connection refused")
		tx.commit()
		p.expect(nil, "a1")
		p.expect(backlog.ErrUnavailable, "a2", "b1")
		time.Sleep(maxBackoff)
		f.dialError = nil
		p.publish(t.Context(), "a3")
		f.next().expect(t, "batch: a3").commit()
		p.expect(nil, "a3")
	})
}

func TestCommitter_RollbackFailsBatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{})
		p := newTestPublisher(t, c)
		p.publish(t.Context(), "a1")
		tx := f.next()
		p.publish(t.Context(), "a2")
		tx.fail(errDiskFull)
		p.expect(backlog.ErrDiskFull, "a1")
		time.Sleep(maxBackoff)
		f.next().expect(t, "batch: a2").fail(&commitError{serverError("ERROR", codeProgramLimit)})
		p.expect(backlog.ErrNotificationQueueFull, "a2")
	})
}

func TestCommitter_Stop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{})
		stoppableCommitter := newCommitter(nil, committerConfig{}, c.logger)
		stoppableCommitter.runTx = f.runTx
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan struct{})
		go func() {
			defer close(done)
			_ = stoppableCommitter.run(ctx)
		}()
		p := newTestPublisher(t, stoppableCommitter)
		p.publish(t.Context(), "a1")
		batch := f.next().expect(t, "batch: a1")
		p.publish(t.Context(), "b1")
		batch.commit("a") // stream "a" is locked, so a1 moves to a lane (a per-stream queue)
		lane, secondBatch := f.next(), f.next()
		if lane.mode != modeLane {
			lane, secondBatch = secondBatch, lane
		}
		p.publish(t.Context(), "a2", "b2")
		cancel()
		p.expect(backlog.ErrUnavailable, "a2", "b2")
		p.publish(t.Context(), "a3")
		p.expect(backlog.ErrUnavailable, "a3")
		secondBatch.expect(t, "batch: b1").commit()
		p.expect(nil, "b1")
		lane.fail(errLockTimeout)
		p.expect(backlog.ErrUnavailable, "a1")
		<-done
	})
}

// fakeTransactions lets a test decide the result of each committer transaction.
type fakeTransactions struct {
	t *testing.T
	// dialError, if set, simulates a connection failure.
	dialError error
	calls     chan *fakeTransaction
	// done is closed when the test ends, so that a failed test does not hang.
	done chan struct{}
}

// fakeTransaction is a transaction in flight.
type fakeTransaction struct {
	mode        string
	items       []*item
	lockTimeout time.Duration
	result      chan fakeTxResult
}

type fakeTxResult struct {
	results []result
	err     error
}

// startFakeCommitter runs a committer on fake transactions until the test ends. It must
// be called in a synctest bubble.
func startFakeCommitter(t *testing.T, cfg committerConfig) (*committer, *fakeTransactions) {
	t.Helper()
	f := &fakeTransactions{t: t, calls: make(chan *fakeTransaction, 100), done: make(chan struct{})}
	c := newCommitter(nil, cfg, discardLogger)
	c.runTx = f.runTx
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		assert.NoError(t, c.run(ctx))
	}()
	t.Cleanup(func() {
		close(f.done)
		cancel()
		<-done
		assert.Zero(t, c.items.Used)
		assert.Zero(t, c.laneUsage)
		assert.Zero(t, c.operationUsage)
		assert.Zero(t, c.shared.waiting.Len())
	})
	return c, f
}

func (f *fakeTransactions) runTx(_ context.Context, mode string, dequeue func() ([]*item, time.Duration)) ([]result, error) {
	if f.dialError != nil {
		return nil, &notSentError{f.dialError}
	}
	items, lockTimeout := dequeue()
	if len(items) == 0 {
		return nil, nil
	}
	tx := &fakeTransaction{mode, items, lockTimeout, make(chan fakeTxResult)}
	f.calls <- tx
	select {
	case outcome := <-tx.result:
		return outcome.results, outcome.err
	case <-f.done:
		return nil, &notSentError{errors.New("the test is over")}
	}
}

// next returns the oldest transaction in flight that it has not returned before. It fails
// the test if there is none.
func (f *fakeTransactions) next() *fakeTransaction {
	f.t.Helper()
	synctest.Wait()
	select {
	case tx := <-f.calls:
		return tx
	default:
		f.t.Fatal("there is no transaction in flight")
		return nil
	}
}

// requireIdle fails the test if the committer has started a transaction that f.next has not
// yet returned.
func (f *fakeTransactions) requireIdle() {
	f.t.Helper()
	synctest.Wait()
	select {
	case tx := <-f.calls:
		f.t.Fatalf("unexpected transaction: %s", tx)
	default:
	}
}

// String returns the mode and payloads, such as "batch: a1 b1".
func (tx *fakeTransaction) String() string {
	var payloads []string
	for _, it := range tx.items {
		payloads = append(payloads, string(it.publication.Payload))
	}
	return tx.mode + ": " + strings.Join(payloads, " ")
}

// expect checks the transaction's String form.
func (tx *fakeTransaction) expect(t *testing.T, want string) *fakeTransaction {
	t.Helper()
	require.Equal(t, want, tx.String())
	return tx
}

// commit completes the transaction successfully. Items in busyScopes get statusBusy, as if
// another transaction had locked their streams.
func (tx *fakeTransaction) commit(busyScopes ...string) {
	results := storedResults(len(tx.items))
	for i, it := range tx.items {
		for _, scope := range busyScopes {
			if it.publication.Stream.Scope == scope {
				results[i].status = statusBusy
			}
		}
	}
	tx.result <- fakeTxResult{results, nil}
	synctest.Wait()
}

func (tx *fakeTransaction) fail(err error) {
	tx.result <- fakeTxResult{nil, err}
	synctest.Wait()
}

// Transaction errors in the form that pgx returns them.
var (
	errConnLost    = errors.New("unexpected EOF")
	errLockTimeout = serverError("ERROR", "55P03")
	errInvalidData = serverError("ERROR", "22021")
	errDiskFull    = serverError("ERROR", "53100")
)

func serverError(severity, code string) error {
	return &pgconn.PgError{Severity: severity, SeverityUnlocalized: severity, Code: code, Message: "test"}
}

// testPublisher submits publications to a committer and records each outcome by payload.
type testPublisher struct {
	t *testing.T
	c *committer

	mu       sync.Mutex // guards outcomes
	outcomes map[string]error
}

func newTestPublisher(t *testing.T, c *committer) *testPublisher {
	return &testPublisher{t: t, c: c, outcomes: make(map[string]error)}
}

// publish submits one publication per payload. The payload "a1" goes to scope "a". The
// suffix "k", as in "a1k", adds an idempotency key, and "e" makes the frame ephemeral.
func (p *testPublisher) publish(ctx context.Context, payloads ...string) {
	for _, payload := range payloads {
		publication := backlog.Publication{
			Stream:    backlog.StreamName{Channel: "c", Scope: payload[:strings.IndexAny(payload, "0123456789")]},
			Payload:   []byte(payload),
			Ephemeral: strings.HasSuffix(payload, "e"),
		}
		if strings.HasSuffix(payload, "k") {
			publication.IdempotencyKey = payload
		}
		p.c.submit(ctx, publication, func(_ backlog.Outcome, err error) {
			p.mu.Lock()
			defer p.mu.Unlock()
			_, duplicate := p.outcomes[payload]
			assert.False(p.t, duplicate, payload)
			p.outcomes[payload] = err
		})
	}
}

// expect checks that each payload has completed with an error that matches want.
func (p *testPublisher) expect(want error, payloads ...string) {
	p.t.Helper()
	synctest.Wait()
	for _, payload := range payloads {
		completed, err := p.outcome(payload)
		if assert.True(p.t, completed, "%s has not completed", payload) {
			assert.ErrorIs(p.t, err, want, payload)
		}
	}
}

// expectPending checks that payloads have no outcome yet.
func (p *testPublisher) expectPending(payloads ...string) {
	p.t.Helper()
	synctest.Wait()
	for _, payload := range payloads {
		completed, _ := p.outcome(payload)
		assert.False(p.t, completed, payload)
	}
}

// outcome reports whether payload has completed, and its error.
func (p *testPublisher) outcome(payload string) (bool, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	err, completed := p.outcomes[payload]
	return completed, err
}

func (p *testPublisher) completedCount() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.outcomes)
}

// numberedNames returns one name for each number from first to last, such as "a1" and "a2"
// for the prefix "a".
func numberedNames(prefix string, first, last int) []string {
	var s []string
	for i := first; i <= last; i++ {
		s = append(s, fmt.Sprint(prefix, i))
	}
	return s
}

func storedResults(n int) []result { return slices.Repeat([]result{{status: statusStored}}, n) }
