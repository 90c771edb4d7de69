package backlogtest

import (
	"fmt"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// RunFeeds is like Run, but tests feeds. Any background job that fills them must be running.
func RunFeeds(t *testing.T, open func(t *testing.T) backlog.Store, hooks Hooks) {
	runGroup(t, "Feeds", []test{
		{"CopiesStoredFrames", testFeedCopies},
		{"LargestFrame", testFeedLargestFrame},
		{"Disabling", testFeedDisabling},
		{"Backlog", testFeedBacklog},
		{"Age", testFeedAge},
		{"RemovedOnlyIfDisabled", testFeedRemoval},
		{"Policies", testFeedPolicies},
	}, open, hooks)
}

func (h *harness) enableFeed(channel string, frames uint64) backlog.StreamName {
	h.Helper()
	h.setPolicy(backlog.Policy{Channel: channel, FeedBacklog: &frames})
	return backlog.Feed(channel)
}

// awaitFeed waits until a feed is open and has at least n frames, and returns all its frames.
func (h *harness) awaitFeed(feed backlog.StreamName, n uint64) []backlog.Frame {
	h.Helper()
	testenv.Eventually(h.T, "frames in the feed", func() bool {
		state := h.state(feed)
		return !state.Closed && state.Head.Sequence >= n
	})
	return h.load(allFramesRequest(feed)).Frames
}

func testFeedCopies(h *harness) {
	a, b := streamName("c", "a"), streamName("c")
	h.publish(durable(a, "before the feed"))
	feed := h.enableFeed("c", 100)
	var want []string
	expect := func(stream backlog.StreamName, position backlog.Position, content string) {
		want = append(want, fmt.Sprintf("%s %s %s", stream.Scope, position, content))
	}
	expect(a, h.publish(durable(a, "1")), "1")
	expect(b, h.publish(keyed(b, "key", "2")), "2")

	// None of these store a frame in the channel.
	_, err := h.tryPublish(keyed(b, "key", "2"))
	require.NoError(h, err)
	_, err = h.PublishBatch(h.context(), []backlog.Publication{durable(a, "rolled back"), withExpectedHead(durable(b, "rejected"), 99)})
	require.Error(h, err)
	h.publish(backlog.Publication{Stream: a, Ephemeral: true})
	h.close(streamName("c", "missing"))

	batch := positions(h.publishBatch([]backlog.Publication{withSeal(durable(b, "3")), durable(streamName("other"), "x"), durable(a, "4")}))
	expect(b, batch[0], "3")
	expect(b, batch[0], backlog.EventSourceSealed)
	expect(a, batch[2], "4")
	expect(a, h.seal(a).Last, backlog.EventSourceSealed)
	h.seal(a)
	expect(a, h.close(a).Last, backlog.EventSourceClosed)
	h.close(a)
	expect(a, h.publish(durable(a, "5")), "5")

	var got []string
	for _, f := range h.awaitFeed(feed, uint64(len(want))) {
		got = append(got, fmt.Sprintf("%s %s %s%s", f.Headers[backlog.HeaderScope], f.Headers[backlog.HeaderPosition], f.Payload, f.EventType))
	}
	equalAll(h, "frames in the feed", got, want)
	equal(h, "a channel without a feed has one", h.state(backlog.Feed("other")).Exists, false)
}

func testFeedLargestFrame(h *harness) {
	name := strings.Repeat("n", backlog.MaxChannelBytes)
	feed := h.enableFeed(name, 1)
	p := backlog.Publication{
		Stream: streamName(name, name), Payload: make([]byte, backlog.DefaultMaxFrameBytes),
		ContentType: name, EventType: name, Headers: map[string]string{},
	}
	for i := range backlog.MaxHeaders {
		p.Headers[fmt.Sprintf("%02d", i)] = strings.Repeat("v", backlog.MaxHeaderBytes/backlog.MaxHeaders-2)
	}
	position := h.publish(p)
	expectSameContent(h, h.load(allFramesRequest(p.Stream)).Frames[0], p)
	p.Headers = maps.Clone(p.Headers)
	p.Headers[backlog.HeaderScope], p.Headers[backlog.HeaderPosition] = name, position.String()
	expectSameContent(h, h.awaitFeed(feed, 1)[0], p)
}

func testFeedDisabling(h *harness) {
	stream, feed := streamName("c"), backlog.Feed("c")
	equal(h, "disabled at first", h.load(allFramesRequest(feed)).FeedDisabled, true)
	h.enableFeed("c", 100)
	equal(h, "disabled while empty", h.load(allFramesRequest(feed)).FeedDisabled, false)
	h.publishMany(stream, 2)
	h.setPolicy(backlog.Policy{Channel: "c"})
	h.publish(durable(stream, "while disabled"))
	testenv.Eventually(h.T, "the feed to close", func() bool { return h.state(feed).Closed })
	loaded := h.load(allFramesRequest(feed))
	equal(h, "disabled", loaded.FeedDisabled, true)
	equalAll(h, "frames before the close", payloads(loaded.Frames), []string{"1", "2"})

	h.enableFeed("c", 100)
	h.Store = h.hooks.Reopen(h.T, h.Store)
	h.publish(durable(stream, "again"))
	equalAll(h, "frames of the new epoch", payloads(h.awaitFeed(feed, 1)), []string{"again"})
}

// Each feed has its own backlog, whatever the backlog of its source is.
func testFeedBacklog(h *harness) {
	h.setBounds(backlog.Bounds{Backlog: 1, RetentionAge: time.Hour})
	small, large := h.enableFeed("small", 5), h.enableFeed("large", 2000)
	for _, feed := range []backlog.StreamName{small, large} {
		h.publishMany(streamName(feed.Scope), 10)
		h.awaitFeed(feed, 10)
	}
	h.hooks.Sweep(h.T, h.Store)
	equal(h, "backlog", h.state(large).Backlog, 2000)
	equal(h, "floor", h.state(small).Floor, 5)

	before := []backlog.StreamState{h.state(large), h.state(small)}
	h.enableFeed("small", 2)
	changed, err := h.Changed(h.context(), 0, before)
	require.NoError(h, err)
	equalAll(h, "changed feeds", changed, []int{1})
	h.hooks.Sweep(h.T, h.Store)
	equal(h, "floor after lowering the backlog", h.state(small).Floor, 8)
}

// A feed has the age limit of its channel.
func testFeedAge(h *harness) {
	for _, policy := range []backlog.Policy{
		{Channel: "exact"}, {Channel: "prefix", Prefix: true},
	} {
		feed := h.enableFeed(policy.Channel, 100)
		h.publish(durable(streamName(policy.Channel), "old"))
		h.awaitFeed(feed, 1)
		h.hooks.Age(h.T, h.Store, feed, 2*time.Hour)
		h.hooks.SweepDue(h.T, h.Store) // finds nothing to schedule
		before := h.state(feed)
		equal(h, "floor without a limit", before.Floor, 0)

		policy.RetentionAge = new(time.Hour)
		require.NoError(h, h.SetPolicy(h.context(), policy))
		equal(h, "retention age", h.state(feed).RetentionAge, time.Hour)
		changed, err := h.Changed(h.context(), 0, []backlog.StreamState{before, h.state(feed)})
		require.NoError(h, err)
		equalAll(h, "changed feeds", changed, []int{0})
		h.hooks.SweepDue(h.T, h.Store)
		equal(h, "floor with a limit", h.state(feed).Floor, 1)
	}
}

func testFeedRemoval(h *harness) {
	h.setPolicy(backlog.Policy{Channel: "quiet", FeedBacklog: new(uint64(100)), RetentionAge: new(time.Hour)})
	feed := backlog.Feed("quiet")
	h.publish(durable(streamName("quiet"), "old"))
	h.awaitFeed(feed, 1)
	headAfterAMonth := func() backlog.Position {
		for range 2 { // the first sweep may only trim
			h.hooks.Age(h.T, h.Store, feed, 15*24*time.Hour)
			h.hooks.SweepDue(h.T, h.Store)
		}
		return h.state(feed).Head
	}
	head := h.state(feed).Head
	equal(h, "head of the enabled feed", headAfterAMonth(), head)

	h.setPolicy(backlog.Policy{Channel: "quiet"})
	testenv.Eventually(h.T, "the disabled feed to be removed", func() bool { return headAfterAMonth().IsZero() })
}

func testFeedPolicies(h *harness) {
	one, presence := new(uint64(1)), backlog.PresencePrefix+strings.Repeat("n", backlog.MaxChannelBytes)
	for _, tt := range []struct {
		field  string
		policy backlog.Policy
	}{
		{"feed_backlog", backlog.Policy{Channel: "c", Prefix: true, FeedBacklog: one}},
		{"feed_backlog", backlog.Policy{Channel: "c", FeedBacklog: new(uint64(1 << 63))}},
		{"channel", backlog.Policy{Channel: backlog.FeedChannel, FeedBacklog: one}},
		{"channel", backlog.Policy{Channel: backlog.PresencePrefix, FeedBacklog: one}},
		{"channel", backlog.Policy{Channel: backlog.PresencePrefix + backlog.FeedChannel, FeedBacklog: one}},
		{"channel", backlog.Policy{Channel: presence + "n", FeedBacklog: one}},
		{"channel", backlog.Policy{Channel: presence, FeedBacklog: one, Backlog: one}},
	} {
		equal(h, "field", requireErrorAs[*backlog.LimitError](h, tt.policy.Channel, h.SetPolicy(h.context(), tt.policy)).Field, tt.field)
	}
	equal(h, "presence feed is disabled", h.load(allFramesRequest(h.enableFeed(presence, 1))).FeedDisabled, false)
	h.setPolicy(backlog.Policy{Channel: presence})

	h.enableFeed("c", 1)
	require.NoError(h, h.SetPolicy(h.context(), backlog.Policy{Channel: "c", Backlog: one}))
	require.Equal(h, []backlog.Policy{{Channel: "c", Backlog: one, FeedBacklog: one}}, h.policies())
}
