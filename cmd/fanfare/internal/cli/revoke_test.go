package cli

import (
	"context"
	"encoding/json"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const userGrants = " --subscribe c --publish c --work c --enqueue c"

// openCalls starts every kind of streaming RPC, and returns functions that wait for their status.
func openCalls(t *testing.T, address, token string) (waits []func() error) {
	conn := clienttest.Connect(t, []string{address})
	ctx := metadata.AppendToOutgoingContext(clienttest.Context(t), "authorization", "Bearer "+token)
	subscribe := &fanfarev1.SubscribeRequest{Channel: "c"}
	for method, request := range map[string]proto.Message{
		fanfarev1.FanfareService_Subscribe_FullMethodName: subscribe,
		fanfarev1.FanfareService_Session_FullMethodName: &fanfarev1.SessionRequest{
			Request: &fanfarev1.SessionRequest_Subscribe{Subscribe: &fanfarev1.SessionSubscribe{SubscriptionId: 1, Request: subscribe}},
		},
		fanfarev1.FanfareService_PublishPipeline_FullMethodName: &fanfarev1.PublishPipelineRequest{RequestId: 1, Frame: &fanfarev1.FrameInput{Channel: "c"}},
		fanfarev1.TaskService_Work_FullMethodName: &fanfarev1.WorkRequest{
			RequestId: 1, Action: &fanfarev1.WorkRequest_Start{Start: &fanfarev1.WorkStart{Channel: "c", Group: "idle"}},
		},
	} {
		call, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
		require.NoError(t, err)
		require.NoError(t, call.SendMsg(request))
		if request == proto.Message(subscribe) {
			require.NoError(t, call.CloseSend())
		}
		require.NoError(t, call.RecvMsg(&emptypb.Empty{}), method)
		waits = append(waits, func() (err error) {
			for err == nil {
				err = call.RecvMsg(&emptypb.Empty{})
			}
			return err
		})
	}
	return waits
}

func requestSignedURL(t *testing.T, base, token string) string {
	request, err := http.NewRequestWithContext(t.Context(), http.MethodPost, base+"/v1/signed-url", strings.NewReader(`{"streams": [{"channel": "c"}], "seconds": 600}`))
	require.NoError(t, err)
	request.Header, request.Close = http.Header{"Authorization": {"Bearer " + token}, "Content-Type": {"application/json"}}, true
	response, err := http.DefaultClient.Do(request)
	require.NoError(t, err)
	defer response.Body.Close()
	var body struct{ URL string }
	require.NoError(t, json.NewDecoder(response.Body).Decode(&body))
	return body.URL
}

func TestRevoke_EndsEveryConnection(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	database := pgtest.NewDatabase(t)
	flags := []string{"--jwt-secret-file", tempFile(t, testSecret), "--signed-url-key-file", tempFile(t, testSecret+"urls"), "--http-cookie", "session"}
	start := func(replicas int) (servers []*server, urls []string) {
		for range replicas {
			s := startServer(t, append(flags, "--store", database)...)
			servers, urls = append(servers, s), append(urls, s.url())
		}
		return servers, append(urls, servers[0].withToken(signToken(t, "--edge --subscribe c")).start(edgeOnFreePort, flags...).url())
	}
	servers, urls := start(3)
	alice, bob := signToken(t, "--subject alice"+userGrants), signToken(t, "--subject bob"+userGrants)
	requests := [][]string{ // the path, then headers
		{"/v1/events?channel=c", "Authorization", "Bearer " + alice},
		{"/v1/events?channel=c", "Cookie", "session=" + alice},
		{requestSignedURL(t, urls[0], alice)},
	}
	var calls []func() error
	var browsers, bystanders []eventStream
	for _, s := range servers {
		calls = append(calls, openCalls(t, s.address, alice)...)
	}
	for _, url := range urls {
		for _, r := range requests {
			browsers = append(browsers, openEvents(t, url+r[0], r[1:]...))
			browsers[len(browsers)-1].await("fanfare.caught_up")
		}
		bystanders = append(bystanders, openEvents(t, url+"/v1/events?channel=c", "Authorization", "Bearer "+bob))
	}

	conn := pgtest.Dial(t, database)
	pgtest.Exec(t, conn, "begin; select fanfare.revoke('bob'); rollback")
	pgtest.Exec(t, conn, "select fanfare.revoke('alice')")
	revokedAt := time.Now()
	for _, wait := range calls {
		require.Equal(t, codes.Unauthenticated, status.Code(wait()))
	}
	for _, browser := range browsers {
		browser.await(`"reason":"TOKEN_EXPIRED"`)
	}
	t.Log("all connections ended after", time.Since(revokedAt))
	servers[0].withToken(bob).mustRun("publish c", "", "--data", "marker")
	for _, browser := range bystanders {
		browser.await("^data: marker$")
	}

	newServers, newURLs := start(1)
	for _, s := range append(servers, newServers...) {
		s.withToken(alice).run("task enqueue c g").expect(exitFailed, "TOKEN_EXPIRED")
	}
	for _, url := range append(urls, newURLs...) {
		for _, r := range requests {
			require.Equal(t, http.StatusUnauthorized, httpStatus(t, url+r[0], r[1:]...), url+r[0])
		}
		awaitMetrics(t, url, "fanfare_revoked_subjects 1")
	}
}

func TestRevoke_WorkerResumesWithNewToken(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	s := startServer(t, "--jwt-secret-file", tempFile(t, testSecret))
	admin := s.withToken(signToken(t, "--admin"+userGrants))
	client := clienttest.New(t, s.address, clientlib.WithTokenSource(func(context.Context, bool) (string, error) {
		return signToken(t, "--subject alice"+userGrants), nil
	}))
	ctx, cancel := context.WithCancel(clienttest.Context(t))
	defer cancel()
	handled, done := make(chan struct{}, 10), make(chan error, 1)
	go func() {
		done <- client.Work(ctx, "c", "g", func(context.Context, *clientlib.Task) error {
			handled <- struct{}{}
			return nil
		}, clientlib.WorkOptions{})
	}()
	runTask := func() {
		admin.mustRun("task enqueue c g")
		select {
		case <-handled:
		case err := <-done:
			t.Fatal("worker stopped:", err)
		}
	}
	runTask()
	admin.mustRun("policy set fanfare.revocations --retention-age 168h")
	until, err := time.Parse(time.RFC3339, strings.TrimSpace(admin.mustRun("revoke alice")))
	require.NoError(t, err)
	require.WithinDuration(t, time.Now().Add(168*time.Hour), until, time.Minute)
	awaitMetrics(t, s.url(), "fanfare_revoked_subjects 1", "fanfare_task_workers 0")
	runTask()
	cancel()
	if err := <-done; err != nil {
		require.ErrorIs(t, err, context.Canceled)
	}
}

func TestEdge_NeedsEdgePermission(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	secretFile, tokenFile := tempFile(t, testSecret), tempFile(t, signToken(t, "--subscribe *"))
	url := startServer(t, "--jwt-secret-file", secretFile).start(edgeOnFreePort, "--token-file", tokenFile, "--jwt-secret-file", secretFile).url()
	browserToken := "Bearer " + signToken(t, "--subject alice --subscribe c")
	awaitHealth(t, url, http.StatusServiceUnavailable, `lacks the \"edge\" permission`)
	openEvents(t, url+"/v1/events/c/s", "Authorization", browserToken).await(`"reason":"UNAVAILABLE"`)
	replaceFile(t, tokenFile, signToken(t, "--subscribe * --edge"))
	awaitHealth(t, url, http.StatusOK, `"ready"`)
	openEvents(t, url+"/v1/events/c/s", "Authorization", browserToken).await("fanfare.caught_up")
}
