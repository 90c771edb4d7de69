package clientlib_test

import (
	"iter"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// The conformance suite covers watches against real servers. These tests cover the cases that it
// cannot produce.

type watchCall struct {
	fakeCall
	stream fanfarev1.FanfareService_WatchServer
}

func (s *fakeServer) Watch(_ *fanfarev1.WatchRequest, stream fanfarev1.FanfareService_WatchServer) error {
	call := &watchCall{s.newCall(stream), stream}
	s.calls <- call
	return call.wait()
}

// send sends a frame or, if sequence is 0, a removal.
func (c *watchCall) send(scope string, sequence uint64) {
	change := &fanfarev1.WatchChange{Scope: scope}
	if sequence > 0 {
		change.Frame = fakeFrames(sequence)[0]
	}
	require.NoError(c.t, c.stream.Send(&fanfarev1.WatchResponse{Changes: []*fanfarev1.WatchChange{change}}))
}

func (c *watchCall) sendSynced() {
	require.NoError(c.t, c.stream.Send(&fanfarev1.WatchResponse{Notice: &fanfarev1.WatchResponse_Synced{Synced: &fanfarev1.Synced{}}}))
}

func TestWatch_MergesChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := new(fakeServer)
		client := server.client(t)
		next, stop := iter.Pull2(client.Watch(t.Context(), clientlib.Prefix{Channel: "c"}))
		expect := func(live bool, changed, removed []string, sequenceOfA uint64) {
			t.Helper()
			synctest.Wait()
			update, err, _ := next()
			require.NoError(t, err)
			require.ElementsMatch(t, changed, update.Changed)
			require.Equal(t, []any{live, removed, sequenceOfA}, []any{update.Live, update.Removed, update.Entries["a"].Position.Sequence})
		}
		var call *watchCall
		go func() {
			call = accept[*watchCall](server)
			call.send("a", 1)
			call.send("b", 1)
			call.sendSynced()
		}()
		update, _, _ := next()
		require.Len(t, update.Entries, 2)

		synctest.Wait()
		call.send("a", 2)
		call.send("brief", 1)
		call.send("a", 3)
		call.send("brief", 0)
		call.send("b", 0)
		expect(true, []string{"a"}, []string{"b"}, 3)

		// Half of a set is never shown.
		call.end(plainError(codes.Unavailable))
		call = accept[*watchCall](server)
		call.send("half", 1)
		expect(false, nil, nil, 3)
		call.end(plainError(codes.Unavailable))
		call = accept[*watchCall](server)
		call.send("a", 3)
		call.sendSynced()
		expect(true, nil, nil, 3)

		stop()
		synctest.Wait()
		require.Error(t, call.ctx.Err())
	})
}

func TestWatch_EndsWithClient(t *testing.T) {
	f := newFixture(t)
	var last error
	for _, last = range f.client.Watch(t.Context(), clientlib.Prefix{Channel: "c"}) {
		require.NoError(t, f.client.Close())
	}
	require.ErrorIs(t, last, clientlib.ErrClosed)
}
