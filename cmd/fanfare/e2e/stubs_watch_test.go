//go:build e2e

package e2e

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func TestDocs_GeneratedStubsWatch(t *testing.T) {
	t.Parallel()
	_, address := serveInMemory(t)
	client, proxy := dialWithFastReconnect(t, address), pgtest.Proxy(t, address)
	set := func(scope, payload string) {
		_, err := client.Publish(t.Context(), &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: "c", Scope: scope, Payload: []byte(payload)}})
		require.NoError(t, err)
	}
	remove := func(scope string) {
		_, err := client.CloseStream(t.Context(), &fanfarev1.CloseStreamRequest{Channel: "c", Scope: scope})
		require.NoError(t, err)
	}
	set("a/1", "one")
	set("a/2", "two")
	watcher := newStubsProject(t).start(proxy.Addr(), `
watch(pb.WatchRequest(channel="c", scope_prefix="a/"), lambda frames, live: print(live, *sorted(f.payload.decode() for f in frames.values())))`)
	awaitOutput(t, watcher, "(?m)^True one two$")
	remove("a/2")
	awaitOutput(t, watcher, "(?m)^True one$")
	proxy.Refuse()
	proxy.Cut()
	awaitOutput(t, watcher, "(?m)^False one$")
	remove("a/1")
	set("a/3", "three")
	proxy.Restore()
	awaitOutput(t, watcher, "(?m)^True three$")
	require.Equal(t, []string{"True one two", "True one", "False one", "True three"}, slices.Compact(watcher.Stdout.Lines()))
}
