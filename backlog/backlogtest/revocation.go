package backlogtest

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

var revocationTests = []test{
	{"KeptByAgeOnly", testRevocationsKeptByAge},
	{"Limits", testRevocationLimits},
	{"Cursor", testRevocationCursor},
	{"OutliveRetention", testRevocationsOutliveRetention},
	{"ReadsWaitForFollower", testReadsWaitForFollower},
}

func testRevocationsKeptByAge(h *harness) {
	stream := streamName(backlog.RevocationChannel)
	revoke := func(subject string, wantAge time.Duration) {
		until, err := h.Revoke(h.context(), subject)
		require.NoError(h, err)
		require.WithinDuration(h, time.Now().Add(wantAge), until, time.Minute)
		loaded := h.load(allFramesRequest(stream))
		frame := loaded.Frames[len(loaded.Frames)-1]
		equal(h, "subject", string(frame.Payload), subject)
		equal(h, "until", backlog.RevokedUntil(frame.Headers).Unix(), until.Unix())
		equal(h, "retention age", loaded.State.RetentionAge, wantAge)
		equal(h, "backlog", loaded.State.Backlog, backlog.MaxPositionValue)
	}
	h.setBounds(backlog.Bounds{Backlog: 1, RetentionAge: time.Second, StreamRetention: time.Second})
	revoke("tab\tand é", backlog.DefaultRevocationAge)
	h.hooks.Age(h.T, h.Store, stream, 2*time.Hour)
	revoke(strings.Repeat("x", backlog.MaxSubjectBytes), backlog.DefaultRevocationAge)
	equal(h, "base", h.state(stream).Base.Sequence, 0)

	h.setPolicy(backlog.Policy{Channel: backlog.RevocationChannel, RetentionAge: new(time.Hour)})
	revoke("alice", time.Hour)
	equal(h, "base", h.state(stream).Base.Sequence, 1)
}

func testRevocationLimits(h *harness) {
	for _, subject := range []string{"", "\x00", "\xff", strings.Repeat("x", backlog.MaxSubjectBytes+1)} {
		_, err := h.Revoke(h.context(), subject)
		equal(h, "field", requireErrorAs[*backlog.LimitError](h, "revoke", err).Field, "subject")
	}
	_, err := h.ReadRevocations(h.context(), "nonsense")
	equal(h, "field", requireErrorAs[*backlog.LimitError](h, "read", err).Field, "cursor")
	_, err = h.OldRevocations(h.context(), make([]string, backlog.MaxRevocationLookups+1))
	equal(h, "field", requireErrorAs[*backlog.LimitError](h, "look up", err).Field, "subjects")
	for _, p := range []backlog.Policy{
		{Backlog: new(uint64(1))}, {StreamRetention: new(time.Hour)}, {RetentionAge: new(time.Duration(0))}, {Prefix: true, RetentionAge: new(time.Hour)},
	} {
		p.Channel = backlog.RevocationChannel
		require.ErrorAs(h, h.SetPolicy(h.context(), p), new(*backlog.LimitError), "%+v", p)
	}
}

func (h *harness) revoke(subjects ...string) {
	for _, subject := range subjects {
		_, err := h.Revoke(h.context(), subject)
		require.NoError(h, err)
	}
}

// readRevocations reads one page, and requires it to have the given subjects.
func (h *harness) readRevocations(cursor string, want ...string) backlog.RevocationPage {
	h.Helper()
	page, err := h.ReadRevocations(h.context(), cursor)
	require.NoError(h, err)
	var subjects []string
	for _, r := range page.Revocations {
		subjects = append(subjects, r.Subject)
	}
	require.Equal(h, want, subjects)
	return page
}

func testRevocationCursor(h *harness) {
	page := h.readRevocations("")
	h.revoke("a", "b")
	page = h.readRevocations(page.Cursor, "a", "b")
	require.WithinDuration(h, time.Now(), page.Revocations[0].Created, time.Minute)
	require.WithinDuration(h, time.Now().Add(backlog.DefaultRevocationAge), page.Revocations[0].Until, time.Minute)

	h.Store = h.hooks.ChangeOrigin(h.T, h.Store)
	h.revoke("c")
	page = h.readRevocations(page.Cursor, "c")
	require.False(h, page.Restarted || page.Lost || page.More)

	h.revoke("d", "e")
	h.hooks.DeleteRows(h.T, h.Store, 4, 4)
	page = h.readRevocations(page.Cursor, "e")
	require.True(h, page.Lost)
	require.False(h, h.readRevocations(page.Cursor).Lost)

	var long []string
	for i := range backlog.RevocationPageBytes/backlog.MaxSubjectBytes + 1 {
		long = append(long, fmt.Sprintf("%0*d", backlog.MaxSubjectBytes, i))
	}
	h.revoke(long...)
	page = h.readRevocations(page.Cursor, long[:len(long)-1]...)
	require.True(h, page.More)
	page = h.readRevocations(page.Cursor, long[len(long)-1])
	require.False(h, page.More)

	h.hooks.RewindHead(h.T, h.Store, 2)
	require.True(h, h.readRevocations(page.Cursor, "a", "b").Restarted)
}

func testRevocationsOutliveRetention(h *harness) {
	stream := streamName(backlog.RevocationChannel)
	long := strings.Repeat("é", backlog.MaxSubjectBytes/2)
	old := func(subjects ...string) []time.Time {
		times, err := h.OldRevocations(h.context(), subjects)
		require.NoError(h, err)
		return times
	}
	h.revoke("alice")
	behind := h.readRevocations("", "alice")
	h.revoke(long, "alice")
	h.hooks.Age(h.T, h.Store, stream, 49*time.Hour)
	expired := h.readRevocations("", "alice", long, "alice") // until they are trimmed
	require.Zero(h, expired.NewestOld)
	h.revoke("bob")
	h.hooks.Sweep(h.T, h.Store)

	created := expired.Revocations[2].Created
	require.Equal(h, []time.Time{{}, expired.Revocations[1].Created, created, {}}, old("bob", long, "alice", "\x00"))
	require.Equal(h, created, h.readRevocations("", "bob").NewestOld)
	require.False(h, h.readRevocations(expired.Cursor, "bob").Restarted)
	require.True(h, h.readRevocations(behind.Cursor, "bob").Restarted)

	// The stream itself expires, and then starts again.
	h.revoke("alice")
	h.hooks.Age(h.T, h.Store, stream, 49*time.Hour)
	h.hooks.Sweep(h.T, h.Store)
	h.hooks.Age(h.T, h.Store, stream, 30*24*time.Hour)
	h.hooks.Sweep(h.T, h.Store)
	require.False(h, h.state(stream).Exists)
	h.Store = h.hooks.Reopen(h.T, h.Store)
	h.revoke("carol")
	require.True(h, h.readRevocations(expired.Cursor, "carol").Restarted)
	require.True(h, old("alice")[0].After(created))
	require.NotZero(h, old("bob")[0])
}

// blockedFollower has read no revocation since its cursor. It blocks its first call of CatchUp.
type blockedFollower struct {
	cursor           string
	calls            atomic.Int64
	blocked, release chan struct{}
}

func (f *blockedFollower) Cursor() string { return f.cursor }

func (f *blockedFollower) CatchUp() {
	if f.calls.Add(1) == 1 {
		close(f.blocked)
		<-f.release
	}
}

func testReadsWaitForFollower(h *harness) {
	ctx, stream, tasks := h.context(), streamName("c"), h.Store.(backlog.TaskStore)
	group := backlog.GroupName{Channel: "c", Group: "g"}
	task, err := tasks.Enqueue(ctx, backlog.NewTask{Group: group, Delay: time.Hour})
	require.NoError(h, err)
	reads := map[string]func(context.Context) error{
		"Load": func(ctx context.Context) error {
			return errorOf(h.Load(ctx, 0, []backlog.LoadRequest{{Stream: stream}}))
		},
		"ReadPage": func(ctx context.Context) error {
			return errorOf(h.ReadPage(ctx, 0, backlog.PageRequest{Stream: stream}))
		},
		"ListChannels": func(ctx context.Context) error {
			return errorOf(h.ListChannels(ctx, []backlog.NameRange{backlog.ExactName("c")}, 1))
		},
		"Presence": func(ctx context.Context) error { _, _, err := h.Presence(ctx, stream); return err },
		"ListTasks": func(ctx context.Context) error {
			_, _, err := tasks.ListTasks(ctx, backlog.TaskFilter{Limit: 1})
			return err
		},
		"ClaimTasks": func(ctx context.Context) error {
			_, _, err := tasks.ClaimTasks(ctx, group, 1, time.Minute)
			return err
		},
		"CancelTask": func(ctx context.Context) error { return errorOf(tasks.CancelTask(ctx, task.ID)) },
	}
	follower := &blockedFollower{cursor: h.readRevocations("").Cursor, blocked: make(chan struct{}), release: make(chan struct{})}
	h.SetFollower(follower)
	for name, read := range reads {
		require.NoError(h, read(ctx), name)
		require.Zero(h, follower.calls.Load(), "%s waited, although nothing was revoked", name)
	}

	// A store may bring the follower up to date either when it revokes or when it next reads.
	var revoking sync.WaitGroup
	defer revoking.Wait()
	defer close(follower.release)
	revoking.Go(func() {
		_, _ = h.Revoke(ctx, "alice")
		_ = reads["Load"](ctx)
	})
	<-follower.blocked
	for name, read := range reads {
		before := follower.calls.Load()
		require.NoError(h, read(ctx), name)
		require.Greater(h, follower.calls.Load(), before, "%s did not wait", name)
	}
}
