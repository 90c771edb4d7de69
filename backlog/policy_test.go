package backlog

import (
	"cmp"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestPolicy_Validate(t *testing.T) {
	maxLengthChannel := strings.Repeat("é", 127) + "x" // 255 bytes
	for _, p := range []Policy{
		{Channel: "c"},
		{Channel: "c", Prefix: true},
		{Prefix: true},
		{Channel: maxLengthChannel},
		{Channel: maxLengthChannel, Prefix: true},
		{Channel: "%_\\ \u00a0"},
		{Channel: "c", Backlog: new(uint64(0)), RetentionAge: new(time.Duration(0)), StreamRetention: new(time.Microsecond)},
		{Channel: "c", Backlog: new(uint64(MaxPositionValue)), RetentionAge: new(MaxPolicyAge), StreamRetention: new(MaxPolicyAge)},
	} {
		require.NoError(t, p.Validate(), "%+v", p)
	}
	for _, c := range []struct {
		invalidField string
		policy       Policy
	}{
		{"channel", Policy{}},
		{"channel", Policy{Channel: maxLengthChannel + "x"}},
		{"channel", Policy{Channel: maxLengthChannel + "x", Prefix: true}},
		{"channel", Policy{Channel: "\xff"}},
		{"channel", Policy{Channel: "a\xc3", Prefix: true}},
		{"channel", Policy{Channel: "a\n", Prefix: true}},
		{"backlog", Policy{Channel: "c", Backlog: new(uint64(MaxPositionValue + 1))}},
		{"backlog", Policy{Channel: "c", Backlog: new(uint64(math.MaxUint64))}},
		{"retention_age", Policy{Channel: "c", RetentionAge: new(-time.Microsecond)}},
		{"retention_age", Policy{Channel: "c", RetentionAge: new(time.Nanosecond)}},
		{"retention_age", Policy{Channel: "c", RetentionAge: new(MaxPolicyAge + time.Microsecond)}},
		{"stream_retention", Policy{Channel: "c", StreamRetention: new(time.Duration(0))}},
		{"stream_retention", Policy{Channel: "c", StreamRetention: new(-time.Microsecond)}},
		{"stream_retention", Policy{Channel: "c", StreamRetention: new(time.Second + time.Nanosecond)}}, // not a whole number of microseconds
		{"stream_retention", Policy{Channel: "c", StreamRetention: new(time.Duration(math.MaxInt64))}},
	} {
		requireLimitError(t, c.policy.Validate(), c.invalidField)
	}
}

func TestPolicy_HasBounds(t *testing.T) {
	for _, p := range []Policy{{Backlog: new(uint64)}, {RetentionAge: new(time.Duration)}, {StreamRetention: new(time.Duration)}} {
		require.True(t, p.HasBounds(), "%+v", p)
	}
	require.False(t, (&Policy{Channel: "c", Prefix: true}).HasBounds())
}

// Each retention limit (bound) comes from the most specific matching policy that sets it.
func TestBoundsOf(t *testing.T) {
	random := testenv.NewRandom(t)
	hours := func(n int) time.Duration { return time.Duration(n) * time.Hour }
	policies := []Policy{
		{Channel: "shop/orders/eu", Backlog: new(uint64(5))},
		{Channel: "shop/orders", Prefix: true, Backlog: new(uint64(3)), StreamRetention: new(hours(3))},
		{Channel: "shop/", Prefix: true, Backlog: new(uint64(2)), RetentionAge: new(hours(2))},
		{Prefix: true, Backlog: new(uint64(1)), RetentionAge: new(hours(1)), StreamRetention: new(hours(1))},
		{Channel: "shop/orders", Backlog: new(uint64(4))},
		{Channel: "shop/orders/e", Prefix: true, RetentionAge: new(time.Duration(0))},
	}
	for _, c := range []struct {
		channel string
		prefix  bool
		want    Bounds // Backlog, RetentionAge, StreamRetention
	}{
		{"shop/orders/eu", false, Bounds{5, 0, hours(3)}},
		{"shop/orders/us", false, Bounds{3, hours(2), hours(3)}},
		{"shop/orders", false, Bounds{4, hours(2), hours(3)}},
		{"shop/carts", false, Bounds{2, hours(2), hours(1)}},
		{"shop", false, Bounds{1, hours(1), hours(1)}},
		{"Shop/orders", false, Bounds{1, hours(1), hours(1)}},
		// Prefix lookups ignore exact-channel policies.
		{"shop/orders", true, Bounds{3, hours(2), hours(3)}},
		{"shop/orders/eu", true, Bounds{3, 0, hours(3)}},
		{"shop/or", true, Bounds{2, hours(2), hours(1)}},
		{"", true, Bounds{1, hours(1), hours(1)}},
	} {
		// The order of the policies must not matter.
		for range 10 {
			require.Equal(t, c.want, BoundsOf(policies, c.channel, c.prefix), "%+v", c)
			random.Shuffle(len(policies), func(i, j int) { policies[i], policies[j] = policies[j], policies[i] })
		}
	}
	require.Equal(t, DefaultBounds, BoundsOf(nil, "c", false))
	got := BoundsOf([]Policy{{Prefix: true, StreamRetention: new(hours(1))}}, "c", false)
	require.Equal(t, Bounds{DefaultBounds.Backlog, DefaultBounds.RetentionAge, hours(1)}, got)
}

func TestComparePolicies(t *testing.T) {
	sortedPolicies := []Policy{
		{Prefix: true}, {Channel: "A"}, {Channel: "B", Prefix: true}, {Channel: "a"}, {Channel: "a", Prefix: true}, {Channel: "a/b"},
		{Channel: "ab", Prefix: true}, {Channel: "é"}, {Channel: "\uffff"}, {Channel: "😀"},
	}
	for i, a := range sortedPolicies {
		for j, b := range sortedPolicies {
			require.Equal(t, cmp.Compare(i, j), ComparePolicies(a, b), "%+v, %+v", a, b)
		}
	}
}
