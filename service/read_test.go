package service

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// The default limit is 1,000, but a read of few frames must not queue with the store's long pages.
func TestReadFrames_RequestsShortPageForFewFrames(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ head, limit, want int }{
		{3, 0, backlog.MaxShortPageFrames},
		{500, 0, 500},
		{500, 10, 10},
	} {
		store := &fakeStore{heads: map[backlog.StreamName]uint64{{Channel: "c"}: uint64(c.head)}}
		_, err := testServer(store).ReadFrames(t.Context(), &fanfarev1.ReadFramesRequest{Channel: "c", Limit: uint32(c.limit)})
		require.NoError(t, err)
		require.Equal(t, c.want, store.lastPageRequest.MaxFrames)
	}
}
