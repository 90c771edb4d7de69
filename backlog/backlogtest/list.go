package backlogtest

import (
	"context"
	"math/rand/v2"
	"slices"
	"strings"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

var listTests = []test{
	{"ByteOrder", testListOrder},
	{"Filters", testListFilters},
	{"Updated", testListUpdated},
}

func allNames(string) []backlog.NameRange { return []backlog.NameRange{backlog.NamesWithPrefix("")} }

var allStreams = backlog.StreamFilter{Channels: allNames(""), Scopes: allNames}

// ListAll returns the names of all streams in a store, in order.
func ListAll(ctx context.Context, store backlog.Lister) ([]backlog.StreamName, error) {
	return list(ctx, store, allStreams, backlog.StreamName{}, backlog.MaxListedStreams)
}

func list(ctx context.Context, store backlog.Lister, filter backlog.StreamFilter, after backlog.StreamName, expected int) ([]backlog.StreamName, error) {
	var names []backlog.StreamName
	for listed, err := range backlog.ScanStreams(ctx, store, filter, after, expected) {
		if err != nil {
			return nil, err
		}
		names = append(names, listed.Stream)
	}
	return names, nil
}

func (h *harness) listAll() []backlog.StreamName {
	h.Helper()
	names, err := ListAll(h.context(), h)
	require.NoError(h, err)
	return names
}

// createStreams publishes to each stream, in reverse order.
func (h *harness) createStreams(names []backlog.StreamName) {
	var batch []backlog.Publication
	for _, name := range slices.Backward(names) {
		batch = append(batch, durable(name, "x"))
	}
	h.publishBatch(batch)
}

func testListOrder(h *harness) {
	last := strings.Repeat("\U0010FFFF", 63) + "\uFFFF" // the greatest name
	all := []backlog.StreamName{
		streamName("A"), streamName("B", "2"), streamName("Z"), streamName("a"), streamName("a", "\u00e9"), streamName("ab"), streamName("b"), streamName("b", "A"), streamName("b", "B"), streamName("b", "a"),
		streamName("b/c"), streamName("é"), streamName("😀", "x"), streamName(last, last),
	}
	h.createStreams(all)
	for _, expected := range []int{1, 2, 5, len(all), 1000} {
		got, err := list(h.context(), h, allStreams, backlog.StreamName{}, expected)
		require.NoError(h, err)
		equalAll(h, "streams", got, all)
	}
}

// testListFilters compares scans with a plain filter, for random overlapping patterns and cursors.
func testListFilters(h *harness) {
	names := []string{"", `"`, "%", "*", `\`, "_", "a", "a ", "a%", "a/", "a/b", "aa", "ab", "b", "é", "éa", "\U0010FFFF"} // sorted
	random := rand.New(rand.NewPCG(1, 2))
	var all []backlog.StreamName
	for _, channel := range names[1:] {
		for _, scope := range names {
			if random.IntN(3) > 0 {
				all = append(all, streamName(channel, scope))
			}
		}
	}
	h.createStreams(all)
	anyName := func() string { return names[random.IntN(len(names))] }
	patterns := func() (ranges []backlog.NameRange, matches func(string) bool) {
		var exact, prefixes []string
		for range random.IntN(6) {
			if name := anyName(); random.IntN(2) == 0 {
				exact, ranges = append(exact, name), append(ranges, backlog.ExactName(name))
			} else {
				prefixes, ranges = append(prefixes, name), append(ranges, backlog.NamesWithPrefix(name))
			}
		}
		return ranges, func(name string) bool {
			return slices.Contains(exact, name) || slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(name, prefix) })
		}
	}
	for i := range 100 {
		channels, matchesChannel := patterns()
		scopes, matchesScope := patterns()
		var after backlog.StreamName
		if i%2 == 0 {
			after = streamName(names[1+random.IntN(len(names)-1)], anyName())
		}
		var want []backlog.StreamName
		for _, s := range all {
			if matchesChannel(s.Channel) && matchesScope(s.Scope) && (s.Channel > after.Channel || s.Channel == after.Channel && s.Scope > after.Scope) {
				want = append(want, s)
			}
		}
		filter := backlog.StreamFilter{Channels: channels, Scopes: func(string) []backlog.NameRange { return scopes }}
		got, err := list(h.context(), h, filter, after, 1+random.IntN(4))
		require.NoError(h, err)
		require.Equal(h, want, got, "filter %d", i)
	}
}

func testListUpdated(h *harness) {
	closed, open := streamName("state", "closed"), streamName("state", "open")
	h.publishMany(open, 3)
	h.publishMany(closed, 2)
	h.close(closed)
	listed, err := h.ListStreams(h.context(), []backlog.ScopeRange{{Channel: "state", NameRange: backlog.NamesWithPrefix("")}}, 10)
	require.NoError(h, err)
	require.Len(h, listed, 2)
	for i, name := range []backlog.StreamName{closed, open} {
		equal(h, "name", listed[i].Stream, name)
		require.WithinDuration(h, h.state(name).Updated, listed[i].Updated, 0)
	}
}
