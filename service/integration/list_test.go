package integration

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/replica"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

// listCounter counts the channels and streams that listings read from a store.
type listCounter struct {
	replica.Backend
	rows atomic.Int64
}

func (c *listCounter) ListChannels(ctx context.Context, ranges []backlog.NameRange, limit int) ([]string, error) {
	channels, err := c.Backend.ListChannels(ctx, ranges, limit)
	c.rows.Add(int64(len(channels)))
	return channels, err
}

func (c *listCounter) ListStreams(ctx context.Context, ranges []backlog.ScopeRange, limit int) ([]backlog.ListedStream, error) {
	streams, err := c.Backend.ListStreams(ctx, ranges, limit)
	c.rows.Add(int64(len(streams)))
	return streams, err
}

// listPages returns the streams of all pages as CHANNEL/SCOPE. Only the last page may be short.
func listPages(ctx context.Context, t *testing.T, client fanfarev1.FanfareServiceClient, request *fanfarev1.ListStreamsRequest) (names []string) {
	t.Helper()
	for {
		page, err := client.ListStreams(ctx, request)
		require.NoError(t, err)
		require.False(t, request.GetPageToken() != "" && len(page.GetStreams()) == 0, "a page token must lead to streams")
		for _, s := range page.GetStreams() {
			names = append(names, s.GetChannel()+"/"+s.GetScope())
		}
		if request.PageToken = page.GetNextPageToken(); request.PageToken == "" {
			return names
		}
		require.Len(t, page.GetStreams(), int(request.GetPageSize()))
	}
}

func TestListStreams_ReadsOnlyPermittedStreams(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		var store listCounter
		tokens := newListTokens(t)
		fx := newFixture(t, db, tokens.require, func(c *servicetest.Config) {
			c.WrapStore = func(s *replica.Store) { store.Backend, s.Backend = s.Backend, &store }
		})
		var all []string
		for _, channel := range []string{"a", "ab", "b", "c"} {
			createStreams(t, fx.replicaA, 300, func(i int) backlog.StreamName {
				all = append(all, fmt.Sprintf("%s/%03d", channel, i))
				return backlog.StreamName{Channel: channel, Scope: fmt.Sprintf("%03d", i)}
			})
		}
		_, err := fx.replicaA.Store.Revoke(fx.ctx, "someone") // creates a reserved stream
		require.NoError(t, err)

		for patterns, prefixes := range map[string]string{
			"*=*":                          "a b c",
			"c=299":                        "c/299",
			"b=none":                       "",
			"b=*":                          "b/",
			"*=007":                        "a/007 ab/007 b/007 c/007",
			"a*=01* c=1*":                  "a/01 ab/01 c/1",
			"a=0* a=01* a=011 a*=01* a=0*": "a/0 ab/01",
		} {
			for _, channel := range []string{"", "c"} {
				var want []string
				for _, name := range all {
					matches := func(prefix string) bool { return strings.HasPrefix(name, prefix) }
					if matches(channel) && slices.ContainsFunc(strings.Fields(prefixes), matches) {
						want = append(want, name)
					}
				}
				for _, size := range []int{max(len(want)/4, 1), 1000} {
					store.rows.Store(0)
					request := &fanfarev1.ListStreamsRequest{Channel: channel, PageSize: uint32(size)}
					got := listPages(tokens.context(t, strings.Fields(patterns)...), t, fx.replicaA.Client, request)
					require.Equal(t, want, got, "patterns %s, channel %q, page size %d", patterns, channel, size)
					require.LessOrEqual(t, int(store.rows.Load()), 2*len(want)+30, "rows read for patterns %s", patterns)
				}
			}
		}

		ctx := tokens.context(t, "b=29*")
		require.Equal(t, []string{"b/299"}, listPages(ctx, t, fx.replicaA.Client, &fanfarev1.ListStreamsRequest{Search: "299"}))
		top := listPages(ctx, t, fx.replicaA.Client, &fanfarev1.ListStreamsRequest{Order: fanfarev1.StreamOrder_STREAM_ORDER_UPDATED})
		require.ElementsMatch(t, all[890:900], top)
	})
}

func TestListStreams_SearchesAndSorts(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newFixture(t, db)
		order := func(i int) backlog.StreamName {
			return backlog.StreamName{Channel: "orders", Scope: fmt.Sprintf("%04d", i)}
		}
		createStreams(t, fx.replicaA, 1200, order)
		fx.subscribeN(fx.replicaA.Client, 3, live(order(1150)))
		fx.subscribeN(fx.replicaA.Client, 2, live(order(7)))
		fx.subscribeVia(dial(t, fx.replicaA.Addr), live(order(1100))) // never reads
		fx.publishN(order(1100), 20, 100_000)
		fx.publish(durable(backlog.StreamName{Channel: "Équipe", Scope: "100%"}, "x"))

		list := func(request *fanfarev1.ListStreamsRequest) string {
			request.PageSize = 2
			return strings.Join(listPages(fx.ctx, t, fx.replicaA.Client, request), " ")
		}
		for search, want := range map[string]string{
			"orders/1142": "orders/1142", " 1142  ORDERS": "orders/1142", "éQUIPE": "Équipe/100%", "%": "Équipe/100%", "_": "",
		} {
			require.Equal(t, want, list(&fanfarev1.ListStreamsRequest{Search: search}), "search %q", search)
		}
		require.Len(t, strings.Fields(list(&fanfarev1.ListStreamsRequest{Search: "s/119"})), 10)
		for order, want := range map[fanfarev1.StreamOrder]string{
			fanfarev1.StreamOrder_STREAM_ORDER_UPDATED:     "Équipe/100% orders/1100",
			fanfarev1.StreamOrder_STREAM_ORDER_SUBSCRIBERS: "orders/1150 orders/0007",
			fanfarev1.StreamOrder_STREAM_ORDER_BEHIND:      "orders/1100 orders/1150",
		} {
			require.Equal(t, want, list(&fanfarev1.ListStreamsRequest{Order: order}), order)
		}

		first, err := fx.replicaA.Client.ListStreams(fx.ctx, &fanfarev1.ListStreamsRequest{})
		require.NoError(t, err)
		for field, request := range map[string]*fanfarev1.ListStreamsRequest{
			"search":     {Search: strings.Repeat("x", 1025)},
			"order":      {Order: 9},
			"page_token": {Order: fanfarev1.StreamOrder_STREAM_ORDER_BEHIND, PageToken: first.GetNextPageToken()},
		} {
			_, err := fx.replicaA.Client.ListStreams(fx.ctx, request)
			info, _ := statusDetails(err)
			require.Equal(t, "INVALID_FIELD", info.GetReason(), field)
			require.ErrorContains(t, err, field)
		}
	})
}
