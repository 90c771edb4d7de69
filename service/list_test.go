package service

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// makeStreams returns n sorted streams of one channel.
func makeStreams(channel string, n int) []backlog.StreamState {
	states := make([]backlog.StreamState, n)
	for i := range states {
		states[i] = backlog.StreamState{Stream: backlog.StreamName{Channel: channel, Scope: fmt.Sprintf("%07d", i)}, Exists: true}
	}
	return states
}

// newLister returns a function that calls ListStreams as a caller with the given subscribe
// permissions.
func newLister(t *testing.T, states []backlog.StreamState, allowed ...auth.Permission) func(r *fanfarev1.ListStreamsRequest) (*fanfarev1.ListStreamsResponse, error) {
	t.Helper()
	s := testServer(&fakeStore{streams: states})
	s.cfg.Verifier = testVerifier(t)
	token := signToken(t, auth.Grant{Lifetime: testLifetime, Permissions: auth.Permissions{Subscribe: allowed}})
	caller, err := s.cfg.Verifier.Verify(t.Context(), token)
	require.NoError(t, err)
	return func(r *fanfarev1.ListStreamsRequest) (*fanfarev1.ListStreamsResponse, error) {
		return s.ListStreams(auth.NewContext(t.Context(), caller), r)
	}
}

func TestListStreams_FiltersByPermission(t *testing.T) {
	t.Parallel()
	states := slices.Concat(makeStreams("a", 2500), makeStreams("b", 10), makeStreams("c", 2500), makeStreams("fanfare.x", 1))
	for name, c := range map[string]struct {
		allowed []auth.Permission
		visible func(backlog.StreamName) bool
	}{
		"everything":            {[]auth.Permission{{Channel: "*", Scope: "*"}}, func(s backlog.StreamName) bool { return s.Channel != "fanfare.x" }},
		"nothing":               {nil, func(backlog.StreamName) bool { return false }},
		"a channel":             {[]auth.Permission{{Channel: "b", Scope: "*"}}, func(s backlog.StreamName) bool { return s.Channel == "b" }},
		"first stream":          {[]auth.Permission{{Channel: "a", Scope: "0000000"}}, func(s backlog.StreamName) bool { return s.Channel == "a" && s.Scope == "0000000" }},
		"last stream":           {[]auth.Permission{{Channel: "c", Scope: "0002499"}}, func(s backlog.StreamName) bool { return s.Channel == "c" && s.Scope == "0002499" }},
		"one scope per channel": {[]auth.Permission{{Channel: "*", Scope: "0000007"}}, func(s backlog.StreamName) bool { return s.Scope == "0000007" }},
		"scope prefix":          {[]auth.Permission{{Channel: "c", Scope: "0001*"}}, func(s backlog.StreamName) bool { return s.Channel == "c" && s.Scope[:4] == "0001" }},
	} {
		list := newLister(t, states, c.allowed...)
		for _, channel := range []string{"", "c"} {
			var want, got []backlog.StreamName
			for _, state := range states {
				if c.visible(state.Stream) && (channel == "" || channel == state.Stream.Channel) {
					want = append(want, state.Stream)
				}
			}
			r := &fanfarev1.ListStreamsRequest{Channel: channel, PageSize: 300}
			for more := true; more; more = r.PageToken != "" {
				page, err := list(r)
				require.NoError(t, err, name)
				if page.GetNextPageToken() != "" {
					require.Len(t, page.GetStreams(), 300, name)
				}
				for _, s := range page.GetStreams() {
					got = append(got, backlog.StreamName{Channel: s.GetChannel(), Scope: s.GetScope()})
				}
				r.PageToken = page.GetNextPageToken()
			}
			require.Equal(t, want, got, "%s, channel %q", name, channel)
		}
	}
}

// Channel "b", which the caller may not see, has more streams than one request may scan.
// A request that scans up to the limit without finding a visible stream fails.
func TestListStreams_ScanLimit(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	const hiddenCount = maxListScanPages * backlog.MaxListedStreams
	states := slices.Concat(makeStreams("a", 3), makeStreams("b", hiddenCount+backlog.MaxListedStreams), makeStreams("c", 3))
	list := newLister(t, states, auth.Permission{Channel: "a", Scope: "*"}, auth.Permission{Channel: "c", Scope: "*"})
	for _, size := range []uint32{3, 4} { // a full page and a partial page
		page, err := list(&fanfarev1.ListStreamsRequest{PageSize: size})
		require.NoError(t, err)
		require.Len(t, page.GetStreams(), 3)
		require.NotEmpty(t, page.GetNextPageToken())
		_, err = list(&fanfarev1.ListStreamsRequest{PageSize: size, PageToken: page.GetNextPageToken()})
		requireReason(t, err, "LIMIT_REACHED")
	}
	page, err := list(&fanfarev1.ListStreamsRequest{Channel: "c"})
	require.NoError(t, err)
	require.Len(t, page.GetStreams(), 3)
}

// Hidden streams are streams that the caller may not see. A request that reaches the scan
// limit after finding some visible streams returns a short page, not an error.
func TestListStreams_ContinuesPastHiddenStreams(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	const hiddenCount = maxListScanPages * backlog.MaxListedStreams * 2 / 3
	states := slices.Concat(makeStreams("a", 1), makeStreams("b", hiddenCount), makeStreams("b+", 1), makeStreams("bb", hiddenCount), makeStreams("c", 1))
	list := newLister(t, states,
		auth.Permission{Channel: "a", Scope: "*"}, auth.Permission{Channel: "b+", Scope: "*"}, auth.Permission{Channel: "c", Scope: "*"})
	var got []string
	r := &fanfarev1.ListStreamsRequest{PageSize: 10}
	for {
		page, err := list(r)
		require.NoError(t, err)
		for _, s := range page.GetStreams() {
			got = append(got, s.GetChannel())
		}
		if r.PageToken = page.GetNextPageToken(); r.PageToken == "" {
			break
		}
	}
	require.Equal(t, []string{"a", "b+", "c"}, got)
}

func TestListStreams_LimitsConcurrentScans(t *testing.T) {
	t.Parallel()
	s := testServer(&fakeStore{streams: makeStreams("a", 3)})
	s.cfg.Verifier = testVerifier(t)
	require.NoError(t, s.listSem.Acquire(t.Context(), maxConcurrentListScans))
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	list := func(ctx context.Context, grant auth.Grant) error {
		caller, err := s.cfg.Verifier.Verify(t.Context(), signToken(t, grant))
		require.NoError(t, err)
		_, err = s.ListStreams(auth.NewContext(ctx, caller), &fanfarev1.ListStreamsRequest{})
		return err
	}
	require.Equal(t, codes.DeadlineExceeded, status.Code(list(ctx, subscribeGrant("alice", "a"))))
	require.NoError(t, list(t.Context(), subscribeGrant("alice", "*")), "a caller who may see every stream must bypass the limit on concurrent scans")
	s.listSem.Release(maxConcurrentListScans)
	require.NoError(t, list(t.Context(), subscribeGrant("alice", "a")))
}

func TestListStreams_Pagination(t *testing.T) {
	t.Parallel()
	store := &fakeStore{}
	for _, channel := range []string{"a", "b"} {
		for _, scope := range []string{"", "1", "2"} {
			store.streams = append(store.streams, backlog.StreamState{Exists: true, Stream: backlog.StreamName{Channel: channel, Scope: scope}})
		}
	}
	s := testServer(store)
	for _, size := range []uint32{1, 2, 3, 6, 7} {
		var got []string
		req := &fanfarev1.ListStreamsRequest{PageSize: size}
		for pages := 0; ; pages++ {
			response, err := s.ListStreams(t.Context(), req)
			require.NoError(t, err)
			for _, stream := range response.GetStreams() {
				got = append(got, stream.GetChannel()+"/"+stream.GetScope())
			}
			if req.PageToken = response.GetNextPageToken(); req.PageToken == "" {
				break
			}
			require.Len(t, response.GetStreams(), int(size))
			require.LessOrEqual(t, pages, 6)
		}
		require.Equal(t, []string{"a/", "a/1", "a/2", "b/", "b/1", "b/2"}, got, "page size %d", size)
	}
}

func TestListStreams_InvalidPageToken(t *testing.T) {
	t.Parallel()
	token := encodePageToken("c", backlog.StreamName{Channel: "c", Scope: "s"})
	_, err := parsePageToken("c", token)
	assert.NoError(t, err)
	for name, test := range map[string]struct{ channel, token string }{
		"different channel": {"d", token},
		"garbage":           {"c", "%%%"},
		"truncated":         {"c", token[:len(token)-4]},
		"not UTF-8":         {"c", grpcsend.InvalidText},
		"another version":   {"c", "Mg"}, // "2" in base64
	} {
		t.Run(name, func(t *testing.T) {
			_, err := parsePageToken(test.channel, test.token)
			requireInvalidField(t, toRPCError(err), "page_token")
		})
	}
}
