package sse_test

import (
	"net/http"
	"path"
	"reflect"
	"runtime"
	"testing"
	"weak"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// TestHijack repeats the tests that depend on how a connection is written, woken or ended. The
// fixture recognizes this test's name; see hijacks.
func TestHijack(t *testing.T) {
	for _, test := range []func(*testing.T){
		TestConn_Headers, TestConn_ReplayLiveAndClose, TestConn_HTTP2SharesOneConnection, TestConn_MultipleStreams,
		TestConn_EndsWhenGrantExpires, TestConn_SlowReaderDoesNotOutlastGrant, TestConn_PausedGrantHoldsBackFrames,
		TestConn_HeartbeatsContinuePastServerTimeouts, TestConn_HeartbeatEvents, TestConn_StalledClientIsDisconnected,
		TestConn_MaxAge, TestConn_Endings, TestConn_StalledTLSClientDoesNotDelayClose, TestConn_WriteTimeoutOverTCP, TestConn_SlowClientReceivesLargeFrame,
		TestHandler_MaxConnections, TestHandler_Drain, TestHandler_Close, TestHandler_Model,
		TestBudget_BoundsPagesOfStalledClients, TestBudget_BoundsRingEntriesOfStalledClients, TestBudget_IdentityShare,
		TestBudget_ReleasedOnDisconnect, TestBudget_StalledHeartbeat, TestPerStream_Failures, TestRelay_StopsWithLastClient,
		TestWebKit_CommentsFollowEvents,
	} {
		t.Run(path.Ext(runtime.FuncForPC(reflect.ValueOf(test).Pointer()).Name())[1:], test)
	}
}

// A reference to the request would keep net/http's buffers in memory.
func TestHijack_ReleasesRequest(t *testing.T) {
	requests := make(chan weak.Pointer[http.Request], 1)
	f, upstream := newFakeFixture(t, sse.Config{Authorize: func(r *http.Request, _ []clientlib.Stream) (sse.Grant, error) {
		requests <- weak.Make(r)
		return sse.Grant{Begin: func() (func(), error) { return func() {}, r.Context().Err() }}, nil
	}})
	b := f.openCaughtUp(streamPath)
	request := <-requests
	testenv.Eventually(t, "the request to be collected", func() bool {
		runtime.GC()
		return request.Value() == nil
	})
	upstream.publish(1)
	b.expect("1-1")
	require.Equal(t, 1, f.Stats().Connections)
}
