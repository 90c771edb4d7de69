package backlogtest

import (
	"encoding/json"
	"fmt"
	"strings"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
)

var presenceTests = []test{
	{"joins, updates and leaves", testPresenceChanges},
	{"batch order survives a restart", testPresenceBatchOrder},
	{"full room", testFullRoom},
	{"longest names and largest frame", testLargestPresenceBatch},
	{"expiry in pieces", testHolderExpiry},
	{"concurrent holders", testConcurrentHolders},
	{"retention", testPresenceRetention},
	{"invalid batches", testInvalidPresenceBatches},
}

var room = streamName("chat", "lobby")

func join(name, info string) backlog.PresenceChange {
	return backlog.PresenceChange{Stream: room, Member: backlog.Member{Name: name, Info: info}}
}

func leave(name string) backlog.PresenceChange {
	return backlog.PresenceChange{Stream: room, Member: backlog.Member{Name: name}, Left: true}
}

// joinMany returns a full batch of joins, with names that are numbered from first.
func joinMany(first int) []backlog.PresenceChange {
	changes := make([]backlog.PresenceChange, backlog.MaxPresenceChanges)
	for i := range changes {
		changes[i] = join(fmt.Sprint(first+i), "")
	}
	return changes
}

func (h *harness) tryReport(holder, sequence uint64, changes ...backlog.PresenceChange) error {
	_, err := h.ReportPresence(h.context(), backlog.PresenceBatch{Holder: holder, Sequence: sequence, Changes: changes})
	return err
}

func (h *harness) report(holder, sequence uint64, changes ...backlog.PresenceChange) (rejected []int) {
	h.Helper()
	rejected, err := h.ReportPresence(h.context(), backlog.PresenceBatch{Holder: holder, Sequence: sequence, Changes: changes})
	require.NoError(h, err)
	return rejected
}

// members returns a stream's members and checks the position that comes with them.
func (h *harness) members(stream backlog.StreamName) []backlog.Member {
	h.Helper()
	members, position, err := h.Presence(h.context(), stream)
	require.NoError(h, err)
	equal(h, "position", position, h.state(stream.Presence()).Head)
	return members
}

func (h *harness) diffs(stream backlog.StreamName) []backlog.PresenceDiff {
	frames := h.load(allFramesRequest(stream.Presence())).Frames
	diffs := make([]backlog.PresenceDiff, len(frames))
	for i, f := range frames {
		require.NoError(h, json.Unmarshal(f.Payload, &diffs[i]))
	}
	return diffs
}

func testPresenceChanges(h *harness) {
	assert.Empty(h, h.members(room))
	elsewhere := join("ann", "")
	elsewhere.Stream.Scope = ""
	h.report(1, 1, join("ann", "a"), elsewhere, join("Bo", "<\"é\n"), leave("absent"))
	h.report(2, 1, join("ann", "a"), leave("Bo")) // neither changes the members
	h.report(2, 2, join("ann", "b"))
	h.report(3, 1, join("ann", "c"))
	equal(h, "info", h.members(room)[1].Info, "c")
	h.report(3, 2, leave("ann")) // the latest remaining info returns
	equal(h, "info", h.members(room)[1].Info, "b")
	h.report(2, 3, leave("ann"))
	equalAll(h, "members", h.members(room), []backlog.Member{{Name: "Bo", Info: "<\"é\n"}, {Name: "ann", Info: "a"}})
	h.report(1, 2, leave("ann"), leave("Bo"))
	assert.Empty(h, h.members(room))
	assert.Len(h, h.members(elsewhere.Stream), 1)

	frames := h.load(allFramesRequest(room.Presence())).Frames
	equalAll(h, "frames", payloads(frames), []string{
		`{"joined":[{"name":"ann","info":"a"},{"name":"Bo","info":"<\"é\n"}],"updated":[],"left":[],"count":2}`,
		`{"joined":[],"updated":[{"name":"ann","info":"b"}],"left":[],"count":2}`,
		`{"joined":[],"updated":[{"name":"ann","info":"c"}],"left":[],"count":2}`,
		`{"joined":[],"updated":[{"name":"ann","info":"b"}],"left":[],"count":2}`,
		`{"joined":[],"updated":[{"name":"ann","info":"a"}],"left":[],"count":2}`,
		`{"joined":[],"updated":[],"left":["ann","Bo"],"count":0}`,
	})
	expectSameContent(h, frames[0], backlog.Publication{Payload: frames[0].Payload, ContentType: "application/json", EventType: "presence"})
}

func testPresenceBatchOrder(h *harness) {
	h.report(1, 1, join("ann", ""))
	h.report(1, 2)
	h.Store = h.hooks.Reopen(h.T, h.Store)
	for _, batch := range [][2]uint64{{1, 1}, {1, 2}, {1, 4}, {2, 2}} {
		require.ErrorIs(h, h.tryReport(batch[0], batch[1], join("bo", "")), backlog.ErrBatchOutOfOrder, "holder and sequence %v", batch)
	}
	h.report(1, 3)
	equalAll(h, "members", h.members(room), []backlog.Member{{Name: "ann"}})
}

func testFullRoom(h *harness) {
	h.report(1, 1, joinMany(0)...)
	h.report(1, 2, joinMany(backlog.MaxMembers/2)...)
	// The leave makes room for one join. Existing members can still connect and change their info.
	equalAll(h, "rejected", h.report(1, 3, join("a", ""), join("b", ""), join("1", "new"), join("c", ""), leave("0")), []int{1, 3})
	equalAll(h, "rejected", h.report(2, 1, join("2", ""), join("b", "")), []int{1})
	assert.Len(h, h.members(room), backlog.MaxMembers)
	assert.Equal(h, []backlog.PresenceDiff{{
		Joined: []backlog.Member{{Name: "a"}}, Updated: []backlog.Member{{Name: "1", Info: "new"}}, Left: []string{"0"}, Count: backlog.MaxMembers,
	}}, h.diffs(room)[2:])
}

func testLargestPresenceBatch(h *harness) {
	stream := streamName(strings.Repeat("c", backlog.MaxChannelBytes), strings.Repeat("s", backlog.MaxScopeBytes))
	changes := joinMany(100)
	for i := range changes {
		c := &changes[i]
		c.Stream, c.Member.Info = stream, strings.Repeat("\x01", backlog.MaxInfoBytes)
		c.Member.Name += strings.Repeat(`"`, backlog.MaxMemberBytes-len(c.Member.Name))
	}
	h.report(backlog.MaxPositionValue, 1, changes...)
	assert.Equal(h, h.members(stream), h.diffs(stream)[0].Joined)
	size := len(h.load(allFramesRequest(stream.Presence())).Frames[0].Payload)
	assert.Greater(h, size, backlog.DefaultMaxFrameBytes)
	assert.Less(h, size, backlog.MaxBatchBytes)
}

func testHolderExpiry(h *harness) {
	h.report(1, 1, joinMany(0)...)
	h.report(1, 2, join("ann", ""), join("bo", ""))
	h.report(2, 1, join("ann", ""))
	h.hooks.ExpireHolder(h.T, h.Store, 1)
	assert.Contains(h, []int{2, 3}, len(h.members(room)), "members after the first piece, which may include ann")
	for sequence := range uint64(3) {
		require.ErrorIs(h, h.tryReport(1, sequence+1), backlog.ErrBatchOutOfOrder)
	}
	for range 2 { // the second call finds no expired holder
		h.hooks.ExpireHolder(h.T, h.Store, 1)
	}
	equalAll(h, "members", h.members(room), []backlog.Member{{Name: "ann"}})
	diffs := h.diffs(room)
	require.Len(h, diffs, 4)
	equal(h, "leaves", len(diffs[2].Left)+len(diffs[3].Left), backlog.MaxPresenceChanges+1)
	equal(h, "count", diffs[3].Count, 1)
	require.ErrorIs(h, h.tryReport(1, 3), backlog.ErrBatchOutOfOrder)
	h.report(2, 2)
}

// Holders add and remove the same member, so frame n must leave n%2 members.
func testConcurrentHolders(h *harness) {
	ctx := h.context()
	var holders errgroup.Group
	for holder := range uint64(3) {
		holders.Go(func() error {
			for i := range uint64(30) {
				change := join("ann", "")
				change.Left = i%2 == 1
				if err := h.tryReport(holder+1, i+1, change); err != nil {
					return err
				}
				members, position, err := h.Presence(ctx, room)
				if err != nil {
					return err
				}
				assert.Len(h, members, int(position.Sequence%2))
			}
			return nil
		})
	}
	require.NoError(h, holders.Wait())
	for i, diff := range h.diffs(room) {
		equal(h, "joins, leaves and count", [3]int{len(diff.Joined), len(diff.Left), diff.Count}, [3]int{1 - i%2, i % 2, 1 - i%2})
	}
}

func testPresenceRetention(h *harness) {
	h.setBounds(backlog.Bounds{}) // the default policy does not apply
	sweepAfter := func(d time.Duration) backlog.Loaded {
		h.hooks.SweepDue(h.T, h.Store)
		h.hooks.Age(h.T, h.Store, room.Presence(), d)
		h.hooks.SweepDue(h.T, h.Store)
		return h.load(allFramesRequest(room.Presence()))
	}
	h.report(1, 1, join("ann", ""))
	assert.Len(h, sweepAfter(59*time.Minute).Frames, 1)
	idle := sweepAfter(24 * time.Hour)
	assert.Empty(h, idle.Frames)
	assert.True(h, idle.State.Exists, "the stream stays while there are members")
	h.report(1, 2, leave("ann"))
	assert.False(h, sweepAfter(61*time.Minute).State.Exists)
}

func testInvalidPresenceBatches(h *harness) {
	reserved := join("bo", "")
	reserved.Stream = room.Presence()
	for field, err := range map[string]error{
		"holder":             h.tryReport(0, 1),
		"sequence":           h.tryReport(1, backlog.MaxPositionValue+1),
		"changes":            h.tryReport(1, 1, append(joinMany(0), join("ann", ""))...),
		"changes[0].member":  h.tryReport(1, 1, join("", "")),
		"changes[0].info":    h.tryReport(1, 1, join("ann", "\x00")),
		"changes[1].channel": h.tryReport(1, 1, join("ann", ""), reserved),
		"changes[1]":         h.tryReport(1, 1, join("ann", ""), leave("ann")),
	} {
		equal(h, "field", requireErrorAs[*backlog.LimitError](h, field, err).Field, field)
	}
	_, _, err := h.Presence(h.context(), room.Presence())
	equal(h, "field", requireErrorAs[*backlog.LimitError](h, "Presence", err).Field, "channel")
	h.report(1, 1)
}
