package pgbacklog

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// invalidPayload makes modelDatabase roll back the transaction with a data error.
const invalidPayload = "poison"

// modelDatabase simulates a database that randomly reports busy streams, rolls back, or
// loses the connection before or after a commit.
type modelDatabase struct {
	t      *testing.T
	random *rand.Rand

	mu     sync.Mutex // guards the fields below
	stored map[string][]string
	keys   map[string]backlog.Position
	// inFlight counts each stream's running transactions.
	inFlight map[string]int
}

func (m *modelDatabase) runTx(_ context.Context, mode string, dequeue func() ([]*item, time.Duration)) ([]result, error) {
	if m.oneIn(30) {
		return nil, &notSentError{errConnLost}
	}
	items, _ := dequeue()
	if len(items) == 0 {
		return nil, nil
	}
	m.addInFlight(items, 1)
	defer m.addInFlight(items, -1)
	time.Sleep(time.Duration(m.randomInt(20)) * time.Millisecond)
	switch {
	case m.oneIn(20):
		return nil, errLockTimeout
	case m.oneIn(30):
		return nil, errConnLost
	case m.oneIn(40):
		return nil, errDiskFull
	}
	for _, it := range items {
		if string(it.publication.Payload) == invalidPayload {
			return nil, errInvalidData
		}
	}
	results := m.store(mode, items)
	if m.oneIn(30) {
		return nil, errConnLost
	}
	return results, nil
}

func (m *modelDatabase) randomInt(n int) int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.random.IntN(n)
}

func (m *modelDatabase) oneIn(n int) bool { return m.randomInt(n) == 0 }

// addInFlight adds n to the transaction count of the items' streams and checks that no
// count exceeds one.
func (m *modelDatabase) addInFlight(items []*item, n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	scopes := make(map[string]bool)
	for _, it := range items {
		scopes[it.publication.Stream.Scope] = true
	}
	for scope := range scopes {
		m.inFlight[scope] += n
		assert.LessOrEqual(m.t, m.inFlight[scope], 1, "concurrent transactions on stream %s", scope)
	}
}

func (m *modelDatabase) store(mode string, items []*item) []result {
	m.mu.Lock()
	defer m.mu.Unlock()
	busy := make(map[string]bool)
	results := storedResults(len(items))
	for i, it := range items {
		scope, key := it.publication.Stream.Scope, it.publication.IdempotencyKey
		if _, ok := busy[scope]; !ok {
			busy[scope] = mode == modeBatch && m.random.IntN(10) == 0
		}
		if busy[scope] {
			results[i].status = statusBusy
			continue
		}
		if first, ok := m.keys[key]; key != "" && ok {
			results[i] = result{statusDuplicate, first}
			continue
		}
		m.stored[scope] = append(m.stored[scope], string(it.publication.Payload))
		results[i].position = backlog.Position{Epoch: 1, Sequence: uint64(len(m.stored[scope]))}
		if key != "" {
			m.keys[key] = results[i].position
		}
	}
	return results
}

// Under random faults and cancellations, each publication must complete exactly once, and
// each stream must keep its order. A successful publication must be stored at the reported
// position. A failed publication must not be stored, unless its error is ErrOutcomeUnknown.
func TestCommitter_Model(t *testing.T) {
	for seed := range testenv.Seeds(t, testenv.Scale[uint64](30, 300)) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { runModel(t, seed) })
		})
	}
}

type modelOutcome struct {
	outcome     backlog.Outcome
	err         error
	isOperation bool // submitted with submitOperation, so the outcome has no position
}

// submitOperation submits p as an operation (a write that needs its own transaction). The
// operation goes directly to the stream's own queue, called a lane.
func submitOperation(ctx context.Context, c *committer, p backlog.Publication, done func(backlog.Outcome, error)) {
	it := newItem(p, done)
	it.op = &operation{retryable: p.IdempotencyKey != ""}
	it.deadline, _ = ctx.Deadline()
	if err := c.reserve(it); err != nil {
		done(backlog.Outcome{}, err)
		return
	}
	c.enqueueOperation(ctx, it, p.Stream)
}

func runModel(t *testing.T, seed uint64) {
	m := &modelDatabase{
		t: t, random: rand.New(rand.NewPCG(seed, 1)),
		stored: make(map[string][]string), keys: make(map[string]backlog.Position), inFlight: make(map[string]int),
	}
	c, _ := startFakeCommitter(t, committerConfig{MaxBatchFrames: 8, Lanes: 3, MaxQueuedFrames: 200})
	c.runTx = m.runTx

	const publications = 500
	outcomes := make(map[string]modelOutcome)
	var mu sync.Mutex // guards outcomes
	submittedByScope := make(map[string][]string)
	for i := range publications {
		p := backlog.Publication{
			Stream:  backlog.StreamName{Channel: "c", Scope: fmt.Sprint("s", m.randomInt(6))},
			Payload: fmt.Appendf(nil, "%04d", i),
		}
		payload := string(p.Payload)
		switch {
		case m.oneIn(60):
			p.Payload = []byte(invalidPayload)
		case m.oneIn(2):
			p.IdempotencyKey = payload
		}
		ctx, cancel := context.Background(), context.CancelFunc(func() {})
		if m.oneIn(4) {
			ctx, cancel = context.WithTimeout(ctx, time.Duration(m.randomInt(100))*time.Millisecond)
		}
		submittedByScope[p.Stream.Scope] = append(submittedByScope[p.Stream.Scope], payload)
		send := c.submit
		isOperation := m.oneIn(8)
		if isOperation {
			send = func(ctx context.Context, p backlog.Publication, done func(backlog.Outcome, error)) {
				submitOperation(ctx, c, p, done)
			}
		}
		send(ctx, p, func(o backlog.Outcome, err error) {
			cancel()
			mu.Lock()
			defer mu.Unlock()
			_, duplicate := outcomes[payload]
			assert.False(t, duplicate, "publication %s completed twice", payload)
			outcomes[payload] = modelOutcome{o, err, isOperation}
		})
		if m.oneIn(3) {
			time.Sleep(time.Duration(m.randomInt(10)) * time.Millisecond)
		}
	}
	time.Sleep(2 * time.Minute) // longer than any retry
	mu.Lock()
	defer mu.Unlock()
	// When a publication is canceled, its callback may run before its transaction writes to
	// m.stored. Reading m.stored therefore still requires m.mu.
	m.mu.Lock()
	defer m.mu.Unlock()
	assert.Len(t, outcomes, publications)
	for scope, submitted := range submittedByScope {
		checkModelStream(t, scope, submitted, m.stored[scope], outcomes)
	}
}

func checkModelStream(t *testing.T, scope string, submitted, stored []string, outcomes map[string]modelOutcome) {
	sequenceOf := make(map[string]uint64)
	last := ""
	for i, payload := range stored {
		_, duplicate := sequenceOf[payload]
		assert.False(t, duplicate, "payload %s is stored twice", payload)
		sequenceOf[payload] = uint64(i + 1)
		assert.GreaterOrEqual(t, payload, last, "payloads are stored out of order")
		last = payload
	}
	for _, payload := range submitted {
		o := outcomes[payload]
		switch {
		case o.err == nil && o.isOperation && sequenceOf[payload] == 0:
			t.Errorf("%s: %s succeeded but is not stored", scope, payload)
		case o.err == nil && !o.isOperation && o.outcome.Position.Sequence != sequenceOf[payload]:
			t.Errorf("%s: %s was reported at %d but is stored at %d", scope, payload, o.outcome.Position.Sequence, sequenceOf[payload])
		case o.err != nil && !errors.Is(o.err, backlog.ErrOutcomeUnknown) && sequenceOf[payload] != 0:
			t.Errorf("%s: %s is stored although it ended with %v", scope, payload, o.err)
		}
	}
}
