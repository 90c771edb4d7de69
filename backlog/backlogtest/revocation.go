package backlogtest

import (
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

var revocationTests = []test{
	{"KeptByAgeOnly", testRevocationsKeptByAge},
	{"Limits", testRevocationLimits},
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
	for _, p := range []backlog.Policy{
		{Backlog: new(uint64(1))}, {StreamRetention: new(time.Hour)}, {RetentionAge: new(time.Duration(0))}, {Prefix: true, RetentionAge: new(time.Hour)},
	} {
		p.Channel = backlog.RevocationChannel
		require.ErrorAs(h, h.SetPolicy(h.context(), p), new(*backlog.LimitError), "%+v", p)
	}
}
