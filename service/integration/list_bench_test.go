package integration

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/metadata"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

// listTokens signs tokens that may subscribe to some streams.
type listTokens struct {
	key      auth.Key
	verifier *auth.Verifier
}

func newListTokens(t testing.TB) listTokens {
	key, err := auth.ParseSecret("", []byte("a secret that has at least 32 bytes"))
	require.NoError(t, err)
	verifier, err := auth.NewVerifier(t.Context(), auth.Config{Keys: []auth.Key{key}})
	require.NoError(t, err)
	return listTokens{key, verifier}
}

// require makes a replica require these tokens.
func (l listTokens) require(c *servicetest.Config) { c.Service.Verifier = l.verifier }

// context returns a context with a token for patterns of the form CHANNEL=SCOPE.
func (l listTokens) context(t testing.TB, patterns ...string) context.Context {
	grant := auth.Grant{Subject: "lister", Lifetime: time.Hour}
	for _, pattern := range patterns {
		channel, scope, _ := strings.Cut(pattern, "=")
		grant.Permissions.Subscribe = append(grant.Permissions.Subscribe, auth.Permission{Channel: channel, Scope: scope})
	}
	token, err := auth.Sign(l.key, grant)
	require.NoError(t, err)
	return metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer "+token)
}

// createStreams publishes a frame to each of n streams, directly in the replica's store.
func createStreams(t testing.TB, r *servicetest.Replica, n int, name func(i int) backlog.StreamName) {
	for first := 0; first < n; first += backlog.MaxBatchFrames {
		_, err := r.Store.PublishBatch(t.Context(), makeSlice(min(n-first, backlog.MaxBatchFrames), func(i int) backlog.Publication {
			return backlog.Publication{Stream: name(first + i)}
		}))
		require.NoError(t, err)
	}
}

// BenchmarkListStreams measures a page of up to 100 streams over gRPC, for tokens and requests of
// several kinds. The streams are spread over 100 channels, or have a channel each.
func BenchmarkListStreams(b *testing.B) {
	for _, store := range servicetest.Stores {
		for _, size := range []struct{ streams, channels int }{{10_000, 100}, {100_000, 100}, {100_000, 100_000}} {
			b.Run(fmt.Sprintf("%s/streams=%d/channels=%d", store.Kind, size.streams, size.channels), func(b *testing.B) {
				benchmarkListStreams(b, servicetest.NewDatabase(b, store.Kind), size.streams, size.channels)
			})
		}
	}
}

func benchmarkListStreams(b *testing.B, db servicetest.Database, streams, channels int) {
	tokens := newListTokens(b)
	r := servicetest.Start(b, db.URL, tokens.require, noJanitor)
	name := func(i int) backlog.StreamName {
		return backlog.StreamName{Channel: fmt.Sprintf("c%05d", i%channels), Scope: fmt.Sprintf("%05d", i)}
	}
	createStreams(b, r, streams, name)
	pattern := func(i int) string { return name(i).Channel + "=" + name(i).Scope }
	last := name(streams - 1)
	spread := makeSlice(150, func(i int) string { return pattern(i * (streams/150 - 1)) })
	overlapping := makeSlice(150, func(i int) string { return fmt.Sprintf("%s*=%s*", last.Channel[:3+i%4], last.Scope[:i%3]) })
	all := []string{"*=*"}
	for _, c := range []struct {
		name     string
		patterns []string
		request  *fanfarev1.ListStreamsRequest
		page     int
		want     int
	}{
		{"one-stream", []string{pattern(streams - 1)}, &fanfarev1.ListStreamsRequest{}, 1, 1},
		{"one-scope-in-any-channel", []string{"*=" + last.Scope}, &fanfarev1.ListStreamsRequest{}, 1, 1},
		{"150-streams", spread, &fanfarev1.ListStreamsRequest{}, 1, 100},
		{"150-streams-page-2", spread, &fanfarev1.ListStreamsRequest{}, 2, 50},
		{"150-overlapping", overlapping, &fanfarev1.ListStreamsRequest{}, 1, 100},
		{"all", all, &fanfarev1.ListStreamsRequest{}, 1, 100},
		{"all-page-of-1000", all, &fanfarev1.ListStreamsRequest{PageSize: 1000}, 2, 1000},
		{"search", all, &fanfarev1.ListStreamsRequest{Search: "/" + last.Scope}, 1, 1},
		{"sort", all, &fanfarev1.ListStreamsRequest{Order: fanfarev1.StreamOrder_STREAM_ORDER_UPDATED}, 1, 100},
	} {
		b.Run(c.name, func(b *testing.B) {
			ctx := tokens.context(b, c.patterns...)
			for range c.page - 1 {
				response, err := r.Client.ListStreams(ctx, c.request)
				require.NoError(b, err)
				c.request.PageToken = response.GetNextPageToken()
			}
			for b.Loop() {
				response, err := r.Client.ListStreams(ctx, c.request)
				require.NoError(b, err)
				require.Len(b, response.GetStreams(), c.want)
			}
		})
	}
}
