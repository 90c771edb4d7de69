package backlogtest

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

var policyTests = []test{
	{"DefaultsWithoutPolicies", testNoPolicies},
	{"MostSpecificPolicyApplies", testPolicyResolution},
	{"ZeroOverridesInheritedValue", testPolicyZeroOverrides},
	{"SetChangesOnlyGivenFields", testPolicyUpdated},
	{"ConcurrentUpdatesOfDifferentFields", testPolicyConcurrentFields},
	{"ResettingAllFieldsReplacesPolicy", testPolicyReplaced},
	{"SetWithoutBoundsRemovesPolicy", testPolicyRemoved},
	{"SpecialNames", testPolicyUnusualNames},
	{"ListedInByteOrder", testPolicyOrder},
	{"Invalid", testPolicyInvalid},
	{"AcceptsBoundaryValues", testPolicyBoundaryValues},
	{"MaxPolicies", testMaxPolicies},
	{"BacklogAppliesImmediately", testPolicyBacklogAppliesImmediately},
	{"AgeAppliesImmediately", testPolicyAgeAppliesImmediately},
	{"CannotRestoreDeletedFrames", testPolicyCannotRestoreDeletedFrames},
	{"ReplayReenabled", testPolicyReplayReenabled},
	{"SweepUsesEachChannelsPolicy", testPolicySweep},
	{"StreamRetentionByChannel", testPolicyStreamRetention},
	{"Concurrent", testPolicyConcurrent},
	{"SurvivesRestart", testPolicySurvivesRestart},
	{"PointerFieldsAreCopied", testPolicyPointersAreCopied},
}

func backlogPolicy(channel string, prefix bool, n uint64) backlog.Policy {
	return backlog.Policy{Channel: channel, Prefix: prefix, Backlog: &n}
}

func agePolicy(channel string, prefix bool, age time.Duration) backlog.Policy {
	return backlog.Policy{Channel: channel, Prefix: prefix, RetentionAge: &age}
}

func (h *harness) policies() []backlog.Policy {
	h.Helper()
	p, err := h.Policies(h.context())
	require.NoError(h, err, "policies")
	return p
}

func checkPolicies(h *harness, label string, want []backlog.Policy) {
	h.Helper()
	equalAll(h, label, h.policies(), want)
}

// checkBounds checks the bounds (the effective retention limits) that Load reports for the
// stream. It does not report StreamRetention.
func checkBounds(h *harness, stream backlog.StreamName, want backlog.Bounds) {
	h.Helper()
	state := h.state(stream)
	label := fmt.Sprintf("%q", stream)
	equal(h, "backlog of "+label, state.Backlog, want.Backlog)
	equal(h, "retention age of "+label, state.RetentionAge, want.RetentionAge)
}

func testNoPolicies(h *harness) {
	checkPolicies(h, "policies", nil)
	stream := streamName("none")
	h.publish(durable(stream, "x"))
	checkBounds(h, stream, backlog.DefaultBounds)
}

// Each bound comes from the most specific policy that sets it.
func testPolicyResolution(h *harness) {
	policies := []backlog.Policy{
		{Prefix: true, Backlog: new(uint64(50)), RetentionAge: new(3 * time.Hour)},
		backlogPolicy("a", true, 40),
		agePolicy("ab", true, time.Hour),
		backlogPolicy("abc", false, 10),
		backlogPolicy("abc", true, 20),
		agePolicy("abcd", false, time.Minute),
		{Channel: "b", StreamRetention: new(time.Hour)},
	}
	for _, p := range policies {
		h.setPolicy(p)
	}
	for channel, want := range map[string]backlog.Bounds{
		"z":     {Backlog: 50, RetentionAge: 3 * time.Hour}, // the default
		"b":     {Backlog: 50, RetentionAge: 3 * time.Hour}, // a policy that sets neither Backlog nor RetentionAge
		"a":     {Backlog: 40, RetentionAge: 3 * time.Hour}, // a prefix matches itself
		"ac":    {Backlog: 40, RetentionAge: 3 * time.Hour}, // one prefix
		"ab":    {Backlog: 40, RetentionAge: time.Hour},     // fields from two policies
		"abd":   {Backlog: 40, RetentionAge: time.Hour},
		"abc":   {Backlog: 10, RetentionAge: time.Hour},     // an exact match beats a prefix
		"abcx":  {Backlog: 20, RetentionAge: time.Hour},     // the longest prefix
		"abcd":  {Backlog: 20, RetentionAge: time.Minute},   // the exact match sets no backlog
		"abcde": {Backlog: 20, RetentionAge: time.Hour},     // the exact-match policy for "abcd" does not apply
		"A":     {Backlog: 50, RetentionAge: 3 * time.Hour}, // case-sensitive
		"xabc":  {Backlog: 50, RetentionAge: 3 * time.Hour}, // a prefix must match at the beginning
		"é":     {Backlog: 50, RetentionAge: 3 * time.Hour},
		" abc":  {Backlog: 50, RetentionAge: 3 * time.Hour},
		"abc ":  {Backlog: 20, RetentionAge: time.Hour},     // whitespace is significant
		"a/b":   {Backlog: 40, RetentionAge: 3 * time.Hour}, // "/" has no special meaning
		"bb":    {Backlog: 50, RetentionAge: 3 * time.Hour},
		"ab\\c": {Backlog: 40, RetentionAge: time.Hour},
		"ABCD":  {Backlog: 50, RetentionAge: 3 * time.Hour},
		"aabcd": {Backlog: 40, RetentionAge: 3 * time.Hour},
		"abç":   {Backlog: 40, RetentionAge: time.Hour},
		"abcdX": {Backlog: 20, RetentionAge: time.Hour},
		"aBc":   {Backlog: 40, RetentionAge: 3 * time.Hour},
	} {
		h.publish(durable(streamName(channel, "s"), "x"))
		checkBounds(h, streamName(channel, "s"), want)
		resolved := backlog.BoundsOf(h.policies(), channel, false)
		resolved.StreamRetention = 0
		equal(h, "BoundsOf "+channel, resolved, want)
	}
}

// An explicit zero overrides the inherited value.
func testPolicyZeroOverrides(h *harness) {
	h.setBounds(backlog.Bounds{Backlog: 50, RetentionAge: time.Hour})
	h.setPolicy(backlogPolicy("none", false, 0))
	h.setPolicy(agePolicy("any age", false, 0))
	for channel, want := range map[string]backlog.Bounds{
		"none": {Backlog: 0, RetentionAge: time.Hour}, "any age": {Backlog: 50}, "others": {Backlog: 50, RetentionAge: time.Hour},
	} {
		h.publish(durable(streamName(channel), "x"))
		checkBounds(h, streamName(channel), want)
	}
	h.setPolicy(backlogPolicy("", true, 0))
	checkBounds(h, streamName("others"), backlog.Bounds{})
}

func testPolicyUpdated(h *harness) {
	frames, age, retention := new(uint64(5000)), new(time.Hour), new(time.Minute)
	for _, step := range []struct {
		update backlog.Policy
		reset  []string
		want   backlog.Policy
	}{
		{backlog.Policy{Backlog: frames}, nil, backlog.Policy{Backlog: frames}},
		{backlog.Policy{RetentionAge: age}, nil, backlog.Policy{Backlog: frames, RetentionAge: age}},
		{backlog.Policy{StreamRetention: retention}, []string{backlog.FieldBacklog}, backlog.Policy{RetentionAge: age, StreamRetention: retention}},
		{backlog.Policy{Backlog: frames}, []string{backlog.FieldRetentionAge}, backlog.Policy{Backlog: frames, StreamRetention: retention}},
		{backlog.Policy{}, []string{backlog.FieldStreamRetention}, backlog.Policy{Backlog: frames}},
	} {
		step.update.Channel, step.want.Channel = "a", "a"
		require.NoError(h, h.SetPolicy(h.context(), step.update, step.reset...))
		checkPolicies(h, "policies", []backlog.Policy{step.want})
	}
}

func testPolicyConcurrentFields(h *harness) {
	want := backlog.Policy{Channel: "a", Backlog: new(uint64(1)), RetentionAge: new(time.Hour), StreamRetention: new(time.Minute)}
	updates := []backlog.Policy{backlogPolicy("a", false, 1), agePolicy("a", false, time.Hour), {Channel: "a", StreamRetention: want.StreamRetention}}
	errs := concurrently(h, len(updates), func(ctx context.Context, i int) error { return h.SetPolicy(ctx, updates[i]) })
	require.NoError(h, errors.Join(errs...))
	checkPolicies(h, "policies", []backlog.Policy{want})
}

// An exact-match policy and a prefix policy are independent even if they have the same
// channel name.
func testPolicyReplaced(h *harness) {
	stream := streamName("a")
	h.publish(durable(stream, "x"))
	h.setPolicy(backlog.Policy{Channel: "a", Backlog: new(uint64(1)), RetentionAge: new(time.Hour), StreamRetention: new(time.Hour)})
	h.setPolicy(backlogPolicy("a", true, 2))
	h.setPolicy(agePolicy("a", false, time.Minute))
	checkPolicies(h, "policies", []backlog.Policy{agePolicy("a", false, time.Minute), backlogPolicy("a", true, 2)})
	checkBounds(h, stream, backlog.Bounds{Backlog: 2, RetentionAge: time.Minute})
}

func testPolicyRemoved(h *harness) {
	stream := streamName("a")
	h.publish(durable(stream, "x"))
	h.setPolicy(backlog.Policy{Channel: "a"}) // removing a missing policy succeeds
	h.setPolicy(backlog.Policy{Prefix: true})
	checkPolicies(h, "policies", nil)
	h.setPolicy(backlogPolicy("a", false, 1))
	h.setPolicy(backlogPolicy("a", true, 2))
	h.setPolicy(backlogPolicy("", true, 3))
	for _, step := range []struct {
		remove backlog.Policy
		want   uint64
	}{
		{backlog.Policy{Channel: "a"}, 2},
		{backlog.Policy{Channel: "a", Prefix: true}, 3},
		{backlog.Policy{Prefix: true}, backlog.DefaultBounds.Backlog},
	} {
		h.setPolicy(step.remove)
		checkBounds(h, stream, backlog.Bounds{Backlog: step.want})
	}
	checkPolicies(h, "policies", nil)
}

// Prefixes match bytewise, without wildcards, escapes or case folding.
func testPolicyUnusualNames(h *harness) {
	names := []string{
		"%", "_", `\`, "a%", "a_", `a\`, `a\%`, "*", "?", "[a-z]", "a*", "a?", "^a", "a.", "$", "'", `"`, "a''", "--", "a;",
		"\u00e9", "e\u0301", "\u00c9", "e", "日", "日本", "😀", "ß", "ss", "ı", "I", "İ", " ", "a ", "\u00a0", "\u200b", "\ufeff", "\U0010ffff",
	}
	for i, n := range names {
		h.setPolicy(backlogPolicy(n, true, uint64(100+i)))
		h.setPolicy(agePolicy(n, false, time.Duration(i+1)*time.Minute))
	}
	policies := h.policies()
	equal(h, "policies", len(policies), 2*len(names))
	var batch []backlog.Publication
	for _, n := range names {
		for _, suffix := range []string{"", "x", "%", "_", `\`, "b", "é", "😀", "zx"} {
			batch = append(batch, durable(streamName(n+suffix), "x"))
		}
		batch = append(batch, durable(streamName("x"+n), "x"))
	}
	h.publishBatch(batch)
	var requests []backlog.LoadRequest
	for _, p := range batch {
		requests = append(requests, backlog.LoadRequest{Stream: p.Stream})
	}
	result, err := h.Load(h.context(), 0, requests)
	require.NoError(h, err)
	for i, l := range result.Streams {
		want := backlog.BoundsOf(policies, batch[i].Stream.Channel, false)
		equal(h, fmt.Sprintf("bounds of %q", batch[i].Stream.Channel), backlog.Bounds{
			Backlog: l.State.Backlog, RetentionAge: l.State.RetentionAge, StreamRetention: want.StreamRetention}, want)
	}
}

func testPolicyOrder(h *harness) {
	want := []backlog.Policy{
		backlogPolicy("", true, 1), backlogPolicy("A", false, 2), backlogPolicy("B", true, 3), backlogPolicy("a", false, 4), backlogPolicy("a", true, 5),
		backlogPolicy("a/b", true, 6), backlogPolicy("ab", false, 7), backlogPolicy("b", true, 8), backlogPolicy("z", false, 9), backlogPolicy("é", false, 10),
		backlogPolicy("\uffff", true, 11), backlogPolicy("😀", false, 12),
	}
	for i := range want {
		h.setPolicy(want[(i*5+3)%len(want)]) // sets every policy once, out of order
	}
	checkPolicies(h, "policies", want)
}

func testPolicyInvalid(h *harness) {
	existingPolicy := backlogPolicy("kept", false, 7)
	h.setPolicy(existingPolicy)
	for _, c := range []struct {
		field, reason string
		policy        backlog.Policy
	}{
		{"channel", "empty", backlogPolicy("", false, 1)},
		{"channel", "reserved", backlogPolicy("fanfare.", true, 1)},
		{"channel", "too long", backlogPolicy(strings.Repeat("x", 256), false, 1)},
		{"channel", "prefix too long", backlogPolicy(strings.Repeat("x", 256), true, 1)},
		{"channel", "invalid UTF-8", backlogPolicy("a\xff", false, 1)},
		{"channel", "truncated UTF-8", backlogPolicy("a\xc3", true, 1)},
		{"channel", "NUL", backlogPolicy("a\x00", true, 1)},
		{"channel", "line feed", backlogPolicy("a\n", false, 1)},
		{"channel", "invalid name when removing a policy", backlog.Policy{Channel: "a\n"}},
		{"backlog", "2^63", backlogPolicy("kept", false, 1<<63)},
		{"backlog", "2^64-1", backlogPolicy("kept", false, math.MaxUint64)},
		{"retention_age", "negative", agePolicy("kept", false, -time.Second)},
		{"retention_age", "too long", agePolicy("kept", false, backlog.MaxPolicyAge+time.Microsecond)},
		{"retention_age", "nanoseconds", agePolicy("kept", false, time.Nanosecond)},
		{"stream_retention", "zero", backlog.Policy{Channel: "kept", StreamRetention: new(time.Duration(0))}},
		{"stream_retention", "negative", backlog.Policy{Channel: "kept", StreamRetention: new(-time.Second)}},
		{"stream_retention", "too long", backlog.Policy{Channel: "kept", StreamRetention: new(backlog.MaxPolicyAge + time.Microsecond)}},
		{"stream_retention", "nanoseconds", backlog.Policy{Channel: "kept", StreamRetention: new(time.Hour + 1)}},
	} {
		label := c.field + " " + c.reason
		err := h.SetPolicy(h.context(), c.policy)
		equal(h, label+": field", requireErrorAs[*backlog.LimitError](h, label, err).Field, c.field)
	}
	checkPolicies(h, "policies", []backlog.Policy{existingPolicy})
}

func testPolicyBoundaryValues(h *harness) {
	longestName := strings.Repeat("é", 127) + "x" // 255 bytes
	want := []backlog.Policy{
		{Channel: "a", Backlog: new(uint64(0)), RetentionAge: new(time.Microsecond), StreamRetention: new(time.Microsecond)},
		{Channel: "b", Backlog: new(uint64(backlog.MaxPositionValue)), RetentionAge: new(backlog.MaxPolicyAge), StreamRetention: new(backlog.MaxPolicyAge)},
		{Channel: "c", RetentionAge: new(36*time.Hour + time.Microsecond), StreamRetention: new(90*24*time.Hour - time.Microsecond)},
		backlogPolicy(longestName, false, 1),
		backlogPolicy(longestName, true, 2),
	}
	for _, p := range want {
		h.setPolicy(p)
	}
	checkPolicies(h, "policies", want)
	p := h.publishMany(streamName("b"), 3)
	checkBounds(h, streamName("b"), backlog.Bounds{Backlog: backlog.MaxPositionValue, RetentionAge: backlog.MaxPolicyAge})
	equal(h, "frames", len(h.page(pageRequestAfter(streamName("b"), h.startPosition(streamName("b")))).Frames), len(p))
	h.publish(durable(streamName(longestName), "x"))
	checkBounds(h, streamName(longestName), backlog.Bounds{Backlog: 1})
}

// MaxPolicies is enforced exactly, even with concurrent callers.
func testMaxPolicies(h *harness) {
	testenv.Integration(h.T)
	const callers, extra = 8, 16
	policy := func(i int) backlog.Policy { return backlogPolicy(fmt.Sprintf("p%04d", i), i%2 == 0, uint64(i)) }
	rejected := make([]int, callers)
	errs := concurrently(h, callers, func(ctx context.Context, caller int) error {
		for i := caller; i < backlog.MaxPolicies+extra; i += callers {
			switch err := h.SetPolicy(ctx, policy(i)); {
			case errors.Is(err, backlog.ErrTooManyPolicies):
				rejected[caller]++
			case err != nil:
				return err
			}
		}
		return nil
	})
	totalRejected := 0
	for caller, err := range errs {
		require.NoError(h, err, "set a policy")
		totalRejected += rejected[caller]
	}
	equal(h, "rejected policies", totalRejected, extra)
	policies := h.policies()
	equal(h, "policies", len(policies), backlog.MaxPolicies)

	require.ErrorIs(h, h.SetPolicy(h.context(), backlogPolicy("over-limit", false, 1)), backlog.ErrTooManyPolicies, "over-limit")
	h.setPolicy(backlog.Policy{Channel: "over-limit"}) // a removal succeeds at the limit
	last := policies[len(policies)-1]
	last.Backlog = new(uint64(77))
	h.setPolicy(last) // replacing an existing policy also succeeds at the limit
	channel := last.Channel
	h.publish(durable(streamName(channel), "x"))
	checkBounds(h, streamName(channel), backlog.Bounds{Backlog: 77})
	h.publish(durable(streamName("other"), "x"))
	checkBounds(h, streamName("other"), backlog.DefaultBounds)

	h.setPolicy(backlog.Policy{Channel: last.Channel, Prefix: last.Prefix})
	h.setPolicy(backlogPolicy("over-limit", false, 1))
	equal(h, "policies", len(h.policies()), backlog.MaxPolicies)
}

// A new backlog limit moves the stream's base (the position before the oldest replayable
// frame) at once, before any frame is deleted.
func testPolicyBacklogAppliesImmediately(h *harness) {
	stream, other := streamName("a", "s"), streamName("b", "s")
	positions := h.publishMany(stream, 10)
	otherPositions := h.publishMany(other, 10)
	epoch := h.state(stream).StreamEpoch
	for _, n := range []uint64{3, 1, 9, 0, 10, 2} {
		h.setPolicy(backlogPolicy("a", false, n))
		state := h.state(stream)
		equal(h, "base", state.Base.Sequence, 10-n)
		equal(h, "frames", len(h.page(pageRequestAfter(stream, state.Base)).Frames), int(n))
		equal(h, "base of another channel", h.state(other).Base.Sequence, 0)
		// Established subscriptions are unaffected.
		equalAll(h, "page of an established subscription", framePositions(h.page(forEstablishedSubscription(pageRequestAfter(stream, positions[0]), epoch)).Frames), positions[1:])
	}
	_, err := h.ReadPage(h.context(), 0, pageRequestAfter(stream, positions[6]))
	require.ErrorIs(h, err, backlog.ErrTrimmed, "page after a position below the base")
	equalAll(h, "page of another channel", framePositions(h.page(pageRequestAfter(other, otherPositions[2])).Frames), otherPositions[3:])
}

func testPolicyAgeAppliesImmediately(h *harness) {
	stream := streamName("age")
	oldPositions := h.publishMany(stream, 4)
	h.hooks.Age(h.T, h.Store, stream, 2*time.Hour)
	h.publishMany(stream, 2)
	for _, c := range []struct {
		age  time.Duration
		base uint64
	}{{time.Hour, 4}, {3 * time.Hour, 0}, {90 * time.Minute, 4}, {0, 0}} {
		h.setPolicy(agePolicy("ag", true, c.age))
		state := h.state(stream)
		equal(h, fmt.Sprintf("base with the retention age %v", c.age), state.Base.Sequence, c.base)
		equal(h, "retention age", state.RetentionAge, c.age)
	}
	h.setPolicy(agePolicy("ag", true, time.Hour))
	_, err := h.ReadPage(h.context(), 0, pageRequestAfter(stream, oldPositions[2]))
	require.ErrorIs(h, err, backlog.ErrTrimmed, "page after a position that is too old")
}

// Widening the bounds makes frames replayable again unless they were already deleted. The
// stream's floor is the highest deleted sequence.
func testPolicyCannotRestoreDeletedFrames(h *harness) {
	stream := streamName("deleted")
	positions := h.publishMany(stream, 10)
	h.setPolicy(backlogPolicy("deleted", false, 6))
	h.hooks.Sweep(h.T, h.Store)
	equal(h, "floor", h.state(stream).Floor, 4)
	h.setPolicy(backlogPolicy("deleted", false, 2))
	equal(h, "base", h.state(stream).Base, positions[7])
	h.setPolicy(backlogPolicy("deleted", false, 100))
	state := h.state(stream)
	equal(h, "base", state.Base, positions[3])
	equalAll(h, "frames", framePositions(h.page(pageRequestAfter(stream, state.Base)).Frames), positions[4:])
	equalAll(h, "loaded", framePositions(h.load(allFramesRequest(stream)).Frames), positions[4:])
	_, err := h.ReadPage(h.context(), 0, pageRequestAfter(stream, positions[2]))
	require.ErrorIs(h, err, backlog.ErrTrimmed, "page after a deleted position")
	newPositions := h.publishMany(stream, 3)
	equalAll(h, "frames", framePositions(h.page(pageRequestAfter(stream, state.Base)).Frames), append(positions[4:], newPositions...))
}

func testPolicyReplayReenabled(h *harness) {
	stream := streamName("reenabled")
	h.publishMany(stream, 5)
	h.setPolicy(backlogPolicy("reenabled", false, 0))
	positions := h.publishMany(stream, 5)
	state := h.state(stream)
	equal(h, "base", state.Base, positions[4])
	equal(h, "frames", len(h.page(pageRequestAfter(stream, state.Base)).Frames), 0)
	h.hooks.Sweep(h.T, h.Store)
	equal(h, "floor", h.state(stream).Floor, 10)
	h.setPolicy(backlogPolicy("reenabled", false, 5))
	equal(h, "base", h.state(stream).Base, positions[4])
	newPositions := h.publishMany(stream, 7)
	equalAll(h, "frames", framePositions(h.page(pageRequestAfter(stream, h.state(stream).Base)).Frames), newPositions[2:])
	equal(h, "head", newPositions[6].Sequence, 17)
}

func testPolicySweep(h *harness) {
	h.setBounds(backlog.Bounds{Backlog: 20})
	h.setPolicy(backlogPolicy("a", true, 10))
	h.setPolicy(backlogPolicy("ab", false, 5))
	h.setPolicy(backlog.Policy{Channel: "max-age", RetentionAge: new(time.Hour)})
	for _, channel := range []string{"a", "ab", "b", "max-age"} {
		h.publishMany(streamName(channel, "1"), 30)
		h.publishMany(streamName(channel, "2"), 30)
		h.hooks.Age(h.T, h.Store, streamName(channel, "2"), 2*time.Hour)
	}
	h.hooks.Sweep(h.T, h.Store)
	for stream, floor := range map[backlog.StreamName]uint64{
		streamName("a", "1"): 20, streamName("a", "2"): 20, streamName("ab", "1"): 25, streamName("ab", "2"): 25, streamName("b", "1"): 10, streamName("b", "2"): 10,
		streamName("max-age", "1"): 10, streamName("max-age", "2"): 30,
	} {
		state := h.state(stream)
		equal(h, fmt.Sprintf("floor of %q", stream), state.Floor, floor)
		equal(h, fmt.Sprintf("frames of %q", stream), len(h.load(allFramesRequest(stream)).Frames), int(30-floor))
	}
}

func testPolicyStreamRetention(h *harness) {
	h.setBounds(backlog.Bounds{StreamRetention: 24 * time.Hour})
	h.setPolicy(backlog.Policy{Channel: "short", Prefix: true, StreamRetention: new(time.Hour)})
	h.setPolicy(backlog.Policy{Channel: "short/long", StreamRetention: new(48 * time.Hour)})
	streams := []backlog.StreamName{streamName("short"), streamName("short/x"), streamName("short/long"), streamName("other")}
	for _, s := range streams {
		h.publish(durable(s, "x"))
	}
	h.close(streamName("short"))
	h.hooks.Sweep(h.T, h.Store)
	ageAndExpectRemaining := func(label string, want ...backlog.StreamName) {
		h.Helper()
		for _, s := range streams {
			h.hooks.Age(h.T, h.Store, s, 15*time.Hour)
		}
		h.hooks.Sweep(h.T, h.Store)
		equalAll(h, label, h.listAll(), want)
	}
	ageAndExpectRemaining("after 15 hours", streamName("other"), streamName("short/long"))
	ageAndExpectRemaining("after 30 hours", streamName("short/long"))
	h.setPolicy(backlog.Policy{Channel: "short/long"})
	ageAndExpectRemaining("after removing the exact-channel policy")
}

// Concurrent updates are atomic: the result never mixes fields from two calls.
func testPolicyConcurrent(h *harness) {
	stream := streamName("concurrent")
	h.publish(durable(stream, "x"))
	const callers, rounds = 8, 3
	errs := concurrently(h, callers, func(ctx context.Context, i int) error {
		for round := range rounds {
			n := 1 + i*rounds + round
			err := h.SetPolicy(ctx, backlog.Policy{Channel: "concurrent", Backlog: new(uint64(n)), RetentionAge: new(time.Duration(n) * time.Hour)})
			if err != nil {
				return err
			}
			if err := h.SetPolicy(ctx, backlogPolicy(fmt.Sprint(i), round%2 == 0, uint64(n))); err != nil {
				return err
			}
			if err := h.SetPolicy(ctx, backlog.Policy{Channel: fmt.Sprint(i), Prefix: round%2 == 0}, backlog.FieldBacklog); err != nil {
				return err
			}
			if _, err := backlog.Publish(ctx, h.Store, durable(stream, "x")); err != nil {
				return err
			}
		}
		return nil
	})
	require.NoError(h, errors.Join(errs...))
	policies := h.policies()
	equal(h, "policies", len(policies), 1)
	state := h.state(stream)
	equal(h, "retention age", state.RetentionAge, time.Duration(state.Backlog)*time.Hour)
	if round := (state.Backlog - 1) % rounds; round != rounds-1 {
		h.Errorf("final policy is from round %d, want the last round", round)
	}
	equal(h, "head", state.Head.Sequence, 1+callers*rounds)
}

func testPolicySurvivesRestart(h *harness) {
	stream := streamName("reopened")
	h.publishMany(stream, 10)
	want := []backlog.Policy{backlogPolicy("", true, 8), backlogPolicy("reopened", false, 3)}
	for _, p := range want {
		h.setPolicy(p)
	}
	h.Store = h.hooks.Reopen(h.T, h.Store)
	checkPolicies(h, "policies", want)
	equal(h, "base", h.state(stream).Base.Sequence, 7)
}

// The store must not share a policy's pointers with callers.
func testPolicyPointersAreCopied(h *harness) {
	stream := streamName("shared")
	h.publish(durable(stream, "x"))
	p := backlog.Policy{Channel: "shared", Backlog: new(uint64(1)), RetentionAge: new(time.Hour), StreamRetention: new(time.Hour)}
	want := backlog.Policy{Channel: "shared", Backlog: new(uint64(1)), RetentionAge: new(time.Hour), StreamRetention: new(time.Hour)}
	h.setPolicy(p)
	*p.Backlog, *p.RetentionAge, *p.StreamRetention = 2, time.Minute, time.Minute
	listed := h.policies()[0]
	*listed.Backlog, *listed.RetentionAge, *listed.StreamRetention = 3, time.Second, time.Second
	checkPolicies(h, "policies", []backlog.Policy{want})
	checkBounds(h, stream, backlog.Bounds{Backlog: 1, RetentionAge: time.Hour})
}
