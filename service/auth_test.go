package service

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	reflectionv1 "google.golang.org/grpc/reflection/grpc_reflection_v1"
	reflectionv1alpha "google.golang.org/grpc/reflection/grpc_reflection_v1alpha"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// authFixture is a gRPC server with authentication enabled, and a client connected to
// it.
type authFixture struct {
	*Server
	taskStore *fakeTaskStore
	verifier  *auth.Verifier
	store     *payloadStore
	conn      *grpc.ClientConn
	log       *testenv.Logs
}

func newAuthFixture(t *testing.T) *authFixture {
	t.Helper()
	fx := &authFixture{verifier: testVerifier(t), log: &testenv.Logs{}}
	base := newFixture(t, func(c *Config) {
		c.Verifier = fx.verifier
		c.Logger = fx.log.Logger()
	})
	fx.Server, fx.store, fx.taskStore = base.server, base.store, &base.taskStore
	fx.store.assignPosition(backlog.Publication{Stream: chatLobby})
	fx.conn = serveInMemory(t, fx.Server, insecure.NewCredentials())
	return fx
}

func withAuthorization(ctx context.Context, values ...string) context.Context {
	for _, v := range values {
		ctx = metadata.AppendToOutgoingContext(ctx, "authorization", v)
	}
	return ctx
}

// validRequests holds a valid request for each method. Requests that name a stream use
// chatLobby.
var validRequests = map[string]proto.Message{
	fanfarev1.FanfareService_Publish_FullMethodName:         &fanfarev1.PublishRequest{Frame: newLobbyFrame()},
	fanfarev1.FanfareService_PublishBatch_FullMethodName:    &fanfarev1.PublishBatchRequest{Frames: []*fanfarev1.FrameInput{newLobbyFrame()}},
	fanfarev1.FanfareService_PublishPipeline_FullMethodName: &fanfarev1.PublishPipelineRequest{RequestId: 1, Frame: newLobbyFrame()},
	fanfarev1.FanfareService_Subscribe_FullMethodName:       &fanfarev1.SubscribeRequest{Channel: "chat", Scope: "lobby"},
	fanfarev1.FanfareService_Session_FullMethodName: &fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Subscribe{
		Subscribe: &fanfarev1.SessionSubscribe{SubscriptionId: 1, Request: &fanfarev1.SubscribeRequest{Channel: "chat", Scope: "lobby"}},
	}},
	fanfarev1.FanfareService_Watch_FullMethodName:             &fanfarev1.WatchRequest{Channel: "chat", ScopePrefix: "lobby"},
	fanfarev1.FanfareService_ConfirmWatch_FullMethodName:      &fanfarev1.ConfirmWatchRequest{},
	fanfarev1.FanfareService_GetOutbox_FullMethodName:         &fanfarev1.GetOutboxRequest{},
	fanfarev1.FanfareService_GetReplica_FullMethodName:        &fanfarev1.GetReplicaRequest{},
	fanfarev1.FanfareService_Revoke_FullMethodName:            &fanfarev1.RevokeRequest{Subject: "mallory"},
	fanfarev1.FanfareService_ReadRevocations_FullMethodName:   &fanfarev1.ReadRevocationsRequest{},
	fanfarev1.FanfareService_GetOldRevocations_FullMethodName: &fanfarev1.GetOldRevocationsRequest{},
	fanfarev1.FanfareService_ReadFrames_FullMethodName:        &fanfarev1.ReadFramesRequest{Channel: "chat", Scope: "lobby"},
	fanfarev1.FanfareService_GetStream_FullMethodName:         &fanfarev1.GetStreamRequest{Channel: "chat", Scope: "lobby"},
	fanfarev1.FanfareService_ListStreams_FullMethodName:       &fanfarev1.ListStreamsRequest{},
	fanfarev1.FanfareService_CloseStream_FullMethodName:       &fanfarev1.CloseStreamRequest{Channel: "chat", Scope: "lobby"},
	fanfarev1.FanfareService_SealStream_FullMethodName:        &fanfarev1.SealStreamRequest{Channel: "chat", Scope: "lobby"},
	fanfarev1.FanfareService_GetPolicy_FullMethodName:         &fanfarev1.GetPolicyRequest{Channel: "chat"},
	fanfarev1.FanfareService_ListPolicies_FullMethodName:      &fanfarev1.ListPoliciesRequest{},
	fanfarev1.FanfareService_SetPolicy_FullMethodName:         &fanfarev1.SetPolicyRequest{Policy: &fanfarev1.Policy{Channel: "chat", Backlog: new(uint64(1000))}},
	fanfarev1.FanfareService_GetPresence_FullMethodName:       &fanfarev1.GetPresenceRequest{Channel: "chat", Scope: "lobby"},
	fanfarev1.FanfareService_ReportPresence_FullMethodName:    &fanfarev1.ReportPresenceRequest{Holder: 1, Sequence: 1},
	fanfarev1.TaskService_Work_FullMethodName:                 workStartRequest(0),
	fanfarev1.TaskService_Enqueue_FullMethodName:              &fanfarev1.EnqueueRequest{Channel: "chat", Group: "lobby"},
	fanfarev1.TaskService_ListTasks_FullMethodName:            &fanfarev1.ListTasksRequest{},
	fanfarev1.TaskService_ListGroups_FullMethodName:           &fanfarev1.ListGroupsRequest{},
	fanfarev1.TaskService_ClaimTask_FullMethodName:            &fanfarev1.ClaimTaskRequest{TaskId: 1},
	fanfarev1.TaskService_RequeueTask_FullMethodName:          &fanfarev1.RequeueTaskRequest{TaskId: 1},
	fanfarev1.TaskService_CancelTask_FullMethodName:           &fanfarev1.CancelTaskRequest{TaskId: 1},
	fanfarev1.TaskService_CompleteTask_FullMethodName:         &fanfarev1.CompleteTaskRequest{TaskId: 1, LeaseToken: "token"},
	fanfarev1.TaskService_FailTask_FullMethodName:             &fanfarev1.FailTaskRequest{TaskId: 1, LeaseToken: "token"},
	fanfarev1.TaskService_ExtendTask_FullMethodName:           &fanfarev1.ExtendTaskRequest{TaskId: 1, LeaseToken: "token"},
	grpc_health_v1.Health_Check_FullMethodName:                &grpc_health_v1.HealthCheckRequest{},
	grpc_health_v1.Health_List_FullMethodName:                 &grpc_health_v1.HealthListRequest{},
	grpc_health_v1.Health_Watch_FullMethodName:                &grpc_health_v1.HealthCheckRequest{},
	reflectionv1.ServerReflection_ServerReflectionInfo_FullMethodName: &reflectionv1.ServerReflectionRequest{
		MessageRequest: &reflectionv1.ServerReflectionRequest_ListServices{},
	},
	reflectionv1alpha.ServerReflection_ServerReflectionInfo_FullMethodName: &reflectionv1.ServerReflectionRequest{
		MessageRequest: &reflectionv1.ServerReflectionRequest_ListServices{}, // wire-compatible with v1alpha
	},
}

func newLobbyFrame() *fanfarev1.FrameInput {
	return &fanfarev1.FrameInput{Channel: "chat", Scope: "lobby", Payload: []byte("hello")}
}

// call invokes any method with one request and returns the first response, encoded.
func (fx *authFixture) call(ctx context.Context, method string, request proto.Message) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, testenv.Timeout)
	defer cancel()
	stream, err := fx.conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
	if err != nil {
		return nil, err
	}
	if err := stream.SendMsg(request); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	switch method {
	case fanfarev1.FanfareService_Session_FullMethodName, fanfarev1.FanfareService_PublishPipeline_FullMethodName:
		// Do not call CloseSend, because it would end these calls.
	default:
		if err := stream.CloseSend(); err != nil {
			return nil, err
		}
	}
	response := &emptypb.Empty{} // holds any response type as unknown fields
	if err := stream.RecvMsg(response); err != nil {
		return nil, err
	}
	return response.ProtoReflect().GetUnknown(), nil
}

// callOutcome calls method with its valid request. It returns "ok", or the reason why
// the call, frame or subscription was rejected.
func (fx *authFixture) callOutcome(t *testing.T, ctx context.Context, method string) string {
	t.Helper()
	return fx.requestOutcome(t, ctx, method, validRequests[method])
}

func (fx *authFixture) requestOutcome(t *testing.T, ctx context.Context, method string, request proto.Message) string {
	t.Helper()
	response, err := fx.call(ctx, method, request)
	if err != nil {
		return reasonOf(err)
	}
	switch method {
	case fanfarev1.FanfareService_PublishPipeline_FullMethodName:
		return inBandOutcome(t, response, &fanfarev1.PublishPipelineResponse{}, (*fanfarev1.PublishPipelineResponse).GetError)
	case fanfarev1.FanfareService_Session_FullMethodName:
		return inBandOutcome(t, response, &fanfarev1.SessionResponse{}, func(r *fanfarev1.SessionResponse) *fanfarev1.Error { return r.GetEnded().GetError() })
	}
	return "ok"
}

// inBandOutcome decodes a streaming response into m. It returns the reason of the error
// that the response carries, or "ok" if there is no error.
func inBandOutcome[M proto.Message](t *testing.T, response []byte, m M, getError func(M) *fanfarev1.Error) string {
	t.Helper()
	require.NoError(t, proto.Unmarshal(response, m))
	if e := getError(m); e != nil {
		return ReasonName(e.GetReason())
	}
	return "ok"
}

func TestAuth_DeniesUnlistedMethod(t *testing.T) {
	t.Parallel()
	fx := newAuthFixture(t)
	ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs("authorization", "Bearer "+fx.verifier.InternalToken()))
	_, err := fx.authenticate(ctx, "/x/Y")
	requireReason(t, err, "PERMISSION_DENIED")
}

func TestAuth_RejectsBadCredentials(t *testing.T) {
	t.Parallel()
	fx := newAuthFixture(t)
	validToken := signToken(t, subscribeGrant("alice", "chat"))
	tamperedToken := []byte(validToken)
	tamperedToken[len(tamperedToken)-5] ^= 1
	otherStreams := []auth.Permission{{Channel: "chat", Scope: "kitchen"}, {Channel: "orders", Scope: "*"}}
	for name, c := range map[string]struct {
		headers []string
		want    string
	}{
		"no header":       {nil, "UNAUTHENTICATED"},
		"empty header":    {[]string{""}, "UNAUTHENTICATED"},
		"scheme only":     {[]string{"Bearer"}, "UNAUTHENTICATED"},
		"blank token":     {[]string{"Bearer  "}, "UNAUTHENTICATED"},
		"malformed token": {[]string{"Bearer garbage"}, "UNAUTHENTICATED"},
		"wrong scheme":    {[]string{"Basic " + validToken}, "UNAUTHENTICATED"},
		"no scheme":       {[]string{validToken}, "UNAUTHENTICATED"},
		"two tokens":      {[]string{"Bearer " + validToken, "Bearer " + validToken}, "UNAUTHENTICATED"},
		"tampered token":  {[]string{"Bearer " + string(tamperedToken)}, "UNAUTHENTICATED"},
		"expired token":   {[]string{"Bearer " + expiredToken(t)}, "TOKEN_EXPIRED"},
		"no permissions":  {[]string{"Bearer " + signToken(t, subscribeGrant("alice"))}, "PERMISSION_DENIED"},
		"other streams only": {[]string{"Bearer " + signToken(t, auth.Grant{Lifetime: testLifetime, Permissions: auth.Permissions{
			Subscribe: otherStreams, Publish: otherStreams, Seal: otherStreams, Enqueue: otherStreams, Work: otherStreams,
		}})}, "PERMISSION_DENIED"},
	} {
		t.Run(name, func(t *testing.T) {
			for m := range methods {
				want := c.want
				switch {
				case methods[m].Public, methods[m].anyToken && want == "PERMISSION_DENIED":
					want = "ok"
				case m == fanfarev1.FanfareService_ListStreams_FullMethodName && name == "other streams only":
					want = "ok" // lists the permitted streams
				case m == fanfarev1.FanfareService_ConfirmWatch_FullMethodName && name == "other streams only":
					want = "ok" // names no stream
				}
				assert.Equal(t, want, fx.callOutcome(t, withAuthorization(t.Context(), c.headers...), m), m)
			}
		})
	}
	require.Empty(t, fx.store.submissions())
}

// expiredToken returns an admin token that expired long ago. It signs the token inside
// synctest, where the clock starts in the year 2000.
func expiredToken(t *testing.T) (token string) {
	synctest.Test(t, func(t *testing.T) { token = signToken(t, adminGrant) })
	return token
}

func TestAuth_PermissionMatrix(t *testing.T) {
	t.Parallel()
	fx := newAuthFixture(t)
	// kinds maps each method to the access that it requires; unlisted methods require
	// admin. It deliberately duplicates the server's method table, so that a mistake in
	// that table fails this test.
	kinds := map[string]string{
		"Check": "public", "List": "public", "Watch": "public", "ServerReflectionInfo": "any token",
		"Publish": "publish", "PublishBatch": "publish", "PublishPipeline": "publish",
		"Subscribe": "read", "Session": "read", "ReadFrames": "read", "GetStream": "read",
		"ListStreams": "list", "ConfirmWatch": "list", "SealStream": "seal",
		"GetPresence": "members", "ReportPresence": "edge", "ReadRevocations": "edge", "GetOldRevocations": "edge",
		"Enqueue": "enqueue", "Work": "work", "ClaimTask": "work", "CompleteTask": "work", "FailTask": "work", "ExtendTask": "work",
	}
	permit := func(channel, scope string) []auth.Permission {
		return []auth.Permission{{Channel: channel, Scope: scope}}
	}
	for name, c := range map[string]struct {
		permissions auth.Permissions
		// allowed lists the kinds of methods that succeed.
		allowed string
	}{
		"no permissions":            {auth.Permissions{}, ""},
		"empty lists":               {auth.Permissions{Subscribe: []auth.Permission{}, Publish: []auth.Permission{}}, ""},
		"publish":                   {auth.Permissions{Publish: permit("chat", "lobby")}, "publish"},
		"ephemeral":                 {auth.Permissions{Ephemeral: permit("*", "*")}, ""},
		"subscribe":                 {auth.Permissions{Subscribe: permit("chat", "lobby")}, "read list"},
		"work":                      {auth.Permissions{Work: permit("chat", "lobby")}, "work"},
		"seal":                      {auth.Permissions{Seal: permit("chat", "lobby")}, "seal"},
		"enqueue":                   {auth.Permissions{Enqueue: permit("chat", "lobby")}, "enqueue"},
		"presence":                  {auth.Permissions{Presence: permit("chat", "lobby")}, "members list"},
		"presence elsewhere":        {auth.Permissions{Presence: permit("chat", "kitchen")}, "list"},
		"edge":                      {auth.Permissions{Edge: true}, "edge members list"},
		"enqueue on another group":  {auth.Permissions{Enqueue: permit("chat", "kitchen"), Publish: permit("*", "*")}, "publish"},
		"work on every group":       {auth.Permissions{Work: permit("ch*", "*")}, "work"},
		"work on another group":     {auth.Permissions{Work: permit("chat", "kitchen")}, ""},
		"work on another channel":   {auth.Permissions{Work: permit("orders", "lobby")}, ""},
		"admin":                     {auth.Permissions{Admin: true}, "admin"},
		"all permissions":           {auth.Permissions{Subscribe: permit("*", "*"), Publish: permit("*", "*"), Admin: true}, "publish read watch list admin"},
		"another scope":             {auth.Permissions{Publish: permit("chat", "kitchen"), Subscribe: permit("chat", "kitchen")}, "list"},
		"another channel":           {auth.Permissions{Publish: permit("orders", "lobby"), Subscribe: permit("orders", "lobby")}, "list"},
		"no scope":                  {auth.Permissions{Publish: permit("chat", ""), Subscribe: permit("chat", "")}, "list"},
		"no channel":                {auth.Permissions{Publish: permit("", "lobby"), Subscribe: permit("", "lobby")}, "list"},
		"every scope":               {auth.Permissions{Publish: permit("chat", "*"), Subscribe: permit("chat", "*")}, "publish read watch list"},
		"every channel":             {auth.Permissions{Publish: permit("*", "lobby"), Subscribe: permit("*", "lobby")}, "publish read list"},
		"matching prefixes":         {auth.Permissions{Publish: permit("ch*", "lob*"), Subscribe: permit("ch*", "lob*")}, "publish read watch list"},
		"other prefixes":            {auth.Permissions{Publish: permit("chat/*", "*"), Subscribe: permit("*", "lobby/*")}, "list"},
		"wildcard in the middle":    {auth.Permissions{Publish: permit("c*t", "*"), Subscribe: permit("c*t", "lobby")}, "list"},
		"channel and scope swapped": {auth.Permissions{Publish: permit("lobby", "chat"), Subscribe: permit("lobby", "chat")}, "list"},
		"only publish matches":      {auth.Permissions{Publish: permit("chat", "lobby"), Subscribe: permit("orders", "*")}, "publish list"},
		"second entry matches":      {auth.Permissions{Subscribe: append(permit("chat", "kitchen"), permit("chat", "lobby")...)}, "read list"},
	} {
		t.Run(name, func(t *testing.T) {
			ctx := withAuthorization(t.Context(), "Bearer "+signToken(t, auth.Grant{Lifetime: testLifetime, Permissions: c.permissions}))
			for m := range methods {
				want := "PERMISSION_DENIED"
				kind := cmp.Or(kinds[path.Base(m)], "admin")
				if m == fanfarev1.FanfareService_Watch_FullMethodName { // the health service has a Watch too
					kind = "watch"
				}
				if kind == "public" || kind == "any token" || strings.Contains(c.allowed, kind) {
					want = "ok"
				}
				assert.Equal(t, want, fx.callOutcome(t, ctx, m), m)
			}
		})
	}
}

func TestAuth_SealingFrameNeedsBothPermissions(t *testing.T) {
	t.Parallel()
	fx := newAuthFixture(t)
	frame := &fanfarev1.FrameInput{Channel: "chat", Scope: "lobby", Seal: true}
	for _, c := range []struct{ publish, seal, want string }{
		{"lobby", "lobby", "ok"}, {"lobby", "kitchen", "PERMISSION_DENIED"}, {"kitchen", "lobby", "PERMISSION_DENIED"},
	} {
		ctx := withAuthorization(t.Context(), "Bearer "+signToken(t, auth.Grant{Lifetime: testLifetime, Permissions: auth.Permissions{
			Publish: []auth.Permission{{Channel: "chat", Scope: c.publish}}, Seal: []auth.Permission{{Channel: "chat", Scope: c.seal}},
		}}))
		for method, request := range map[string]proto.Message{
			fanfarev1.FanfareService_Publish_FullMethodName:         &fanfarev1.PublishRequest{Frame: frame},
			fanfarev1.FanfareService_PublishBatch_FullMethodName:    &fanfarev1.PublishBatchRequest{Frames: []*fanfarev1.FrameInput{newLobbyFrame(), frame}},
			fanfarev1.FanfareService_PublishPipeline_FullMethodName: &fanfarev1.PublishPipelineRequest{Frame: frame},
		} {
			assert.Equal(t, c.want, fx.requestOutcome(t, ctx, method, request), "%s: %+v", method, c)
		}
	}
}

// Even a token that names a reserved channel cannot use it.
func TestAuth_ReservedNamesAreRejected(t *testing.T) {
	t.Parallel()
	fx := newAuthFixture(t)
	const reserved = "fanfare.feed"
	grants := []auth.Permission{{Channel: reserved, Scope: "*"}, {Channel: "chat", Scope: "*"}}
	ctx := withAuthorization(t.Context(), "Bearer "+signToken(t, auth.Grant{Lifetime: testLifetime, Permissions: auth.Permissions{
		Subscribe: grants, Publish: grants, Seal: grants, Enqueue: grants, Admin: true,
	}}))
	requireRejected := func(requests map[string]proto.Message) {
		for method, request := range requests {
			assert.Equal(t, "INVALID_FIELD", fx.requestOutcome(t, ctx, method, request), "%s: %v", method, request)
		}
	}
	for _, frame := range []*fanfarev1.FrameInput{{Channel: reserved}, {Channel: "chat", Headers: map[string]string{"fanfare.sender": "x"}}} {
		requireRejected(map[string]proto.Message{
			fanfarev1.FanfareService_Publish_FullMethodName:         &fanfarev1.PublishRequest{Frame: frame},
			fanfarev1.FanfareService_PublishBatch_FullMethodName:    &fanfarev1.PublishBatchRequest{Frames: []*fanfarev1.FrameInput{newLobbyFrame(), frame}},
			fanfarev1.FanfareService_PublishPipeline_FullMethodName: &fanfarev1.PublishPipelineRequest{Frame: frame},
		})
	}
	requireRejected(map[string]proto.Message{
		fanfarev1.FanfareService_Subscribe_FullMethodName:   &fanfarev1.SubscribeRequest{Channel: reserved},
		fanfarev1.FanfareService_ReadFrames_FullMethodName:  &fanfarev1.ReadFramesRequest{Channel: reserved},
		fanfarev1.FanfareService_CloseStream_FullMethodName: &fanfarev1.CloseStreamRequest{Channel: reserved},
		fanfarev1.FanfareService_SealStream_FullMethodName:  &fanfarev1.SealStreamRequest{Channel: reserved},
		fanfarev1.TaskService_Enqueue_FullMethodName:        &fanfarev1.EnqueueRequest{Channel: reserved, Group: "g"},
	})
}

// The exemption for health checks must match exact method names, not prefixes.
func TestAuth_LookalikeMethodsAreNotPublic(t *testing.T) {
	t.Parallel()
	fx := newAuthFixture(t)
	for _, method := range []string{
		"/grpc.health.v1.Health/../fanfare.v1.FanfareService/Publish", "/grpc.health.v1.Health/Check/Publish",
		"/grpc.health.v1.Health/check", "/grpc.health.v1.Health/", "/grpc.health.v1.Healthy/Check", "//grpc.health.v1.Health/Check",
		"/fanfare.v1.FanfareService/publish", "/fanfare.v1.FanfareService/Publish/", "/FanfareService/Publish", "/fanfare.v1.Future/Call",
	} {
		_, err := fx.call(t.Context(), method, validRequests[publishMethod])
		assert.Error(t, err, method)
	}
}

func TestAuth_UnixSocketNeedsNoToken(t *testing.T) {
	t.Parallel()
	fx := newAuthFixture(t)
	// t.TempDir can exceed the length limit for socket paths.
	dir, err := os.MkdirTemp("", "fanfare")
	require.NoError(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	listener, err := net.Listen("unix", filepath.Join(dir, "s"))
	require.NoError(t, err)
	serveOn(t, fx.Server, listener)
	fx.conn = dial(t, "unix://"+listener.Addr().String())
	for m := range methods {
		assert.Equal(t, "ok", fx.callOutcome(t, t.Context(), m), m)
		// A token still applies if the client sends one.
		for header, want := range map[string]string{
			"": "UNAUTHENTICATED", "Bearer garbage": "UNAUTHENTICATED", "Bearer " + signToken(t, subscribeGrant("alice")): "PERMISSION_DENIED",
		} {
			if methods[m].Public || methods[m].anyToken && want == "PERMISSION_DENIED" {
				want = "ok"
			}
			assert.Equal(t, want, fx.callOutcome(t, withAuthorization(t.Context(), header), m), "%s with %.14q", m, header)
		}
	}
}

func TestAuth_InternalToken(t *testing.T) {
	t.Parallel()
	fx := newAuthFixture(t)
	for m := range methods {
		assert.Equal(t, "ok", fx.callOutcome(t, withAuthorization(t.Context(), "bearer "+fx.verifier.InternalToken()), m), m)
	}
}

func TestAuth_TokensDoNotLeak(t *testing.T) {
	t.Parallel()
	fx := newAuthFixture(t)
	validToken := signToken(t, subscribeGrant("alice", "chat"))
	foreignKey, err := auth.ParseSecret("", bytes.Repeat([]byte("foreign"), 10))
	require.NoError(t, err)
	foreignToken, err := auth.Sign(foreignKey, subscribeGrant("alice", "chat"))
	require.NoError(t, err)
	parts := strings.Split(validToken, ".")
	tokens := []string{
		validToken, foreignToken, validToken + "x", validToken[:len(validToken)-7], parts[0] + "." + parts[1] + ".", parts[1] + "." + parts[0] + "." + parts[2],
		"eyJhbGciOiJub25lIn0." + parts[1] + ".", strings.Repeat("long-opaque-token-", 500), "short-opaque-token", fx.verifier.InternalToken() + "x",
		fx.verifier.InternalToken(),
	}
	var clientErrors, loggedErrors strings.Builder
	for _, token := range tokens {
		// The log is sampled, so also collect the text that each rejection would log.
		_, err := fx.verifyCaller(metadata.NewIncomingContext(t.Context(), metadata.Pairs("authorization", "Bearer "+token)))
		if err != nil {
			rpcErr := toAuthError(err)
			fmt.Fprintln(&loggedErrors, rpcErr)
			require.ErrorContains(t, rpcErr, err.Error(), "the log must include the cause")
			require.Equal(t, toAuthError(auth.ErrInvalid).message, status.Convert(rpcErr).Message(), "the status must not depend on the cause")
		}
		for m := range methods {
			_, err := fx.call(withAuthorization(t.Context(), "Bearer "+token), m, validRequests[m])
			fmt.Fprintln(&clientErrors, err, status.Convert(err).Details())
		}
		session, err := fanfarev1.NewFanfareServiceClient(fx.conn).Session(withAuthorization(t.Context(), "Bearer "+validToken))
		require.NoError(t, err)
		err = session.Send(&fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Authenticate{Authenticate: &fanfarev1.SessionAuthenticate{Token: token}}})
		if err == nil {
			_, err = session.Recv()
		}
		fmt.Fprintln(&clientErrors, err)
	}
	require.Contains(t, fx.log.String(), "UNAUTHENTICATED")
	output := fx.log.String() + loggedErrors.String() + clientErrors.String()
	for _, token := range tokens {
		for i := 0; i+16 <= len(token); i += 8 {
			require.NotContains(t, output, token[i:i+16])
		}
	}
}

func TestServer_Authenticate(t *testing.T) {
	t.Parallel()
	fx := newAuthFixture(t)
	validHeader := "Bearer " + signToken(t, subscribeGrant("alice", "chat"))
	authenticate := func(s *Server, authorization ...string) error {
		_, err := s.Authenticate(t.Context(), "", authorization)
		return err
	}
	require.NoError(t, authenticate(fx.Server, validHeader))
	requireReason(t, authenticate(fx.Server), "UNAUTHENTICATED")
	requireReason(t, authenticate(fx.Server, "Bearer garbage"), "UNAUTHENTICATED")
	requireReason(t, authenticate(fx.Server, validHeader, validHeader), "UNAUTHENTICATED")
	requireReason(t, authenticate(fx.Server, "Bearer "+expiredToken(t)), "TOKEN_EXPIRED")
	require.NotEmpty(t, fx.log.Lines("reason=UNAUTHENTICATED"))
	require.NoError(t, authenticate(testServer(nil)), "authentication disabled")
}

func TestAuth_PublishBatchChecksEveryFrame(t *testing.T) {
	t.Parallel()
	fx := newAuthFixture(t)
	ctx := withAuthorization(t.Context(), "Bearer "+signToken(t, lobbyPublishGrant))
	forbiddenFrame := newLobbyFrame()
	forbiddenFrame.Scope = "kitchen"
	_, err := fanfarev1.NewFanfareServiceClient(fx.conn).PublishBatch(ctx, &fanfarev1.PublishBatchRequest{Frames: []*fanfarev1.FrameInput{newLobbyFrame(), forbiddenFrame}})
	require.Equal(t, "PERMISSION_DENIED", reasonOf(err))
	require.ErrorContains(t, err, "frames[1]")
	require.ErrorContains(t, err, `"kitchen"`)
	require.EqualValues(t, 1, fx.store.heads[chatLobby], "no frame may be published")
	_, err = fanfarev1.NewFanfareServiceClient(fx.conn).PublishBatch(ctx, &fanfarev1.PublishBatchRequest{Frames: []*fanfarev1.FrameInput{newLobbyFrame(), newLobbyFrame()}})
	assert.NoError(t, err)
}

func TestAuth_PublishPipelineChecksEveryFrame(t *testing.T) {
	t.Parallel()
	fx := newAuthFixture(t)
	ctx := withAuthorization(t.Context(), "Bearer "+signToken(t, lobbyPublishGrant))
	call, err := fanfarev1.NewFanfareServiceClient(fx.conn).PublishPipeline(ctx)
	require.NoError(t, err)
	for i := range 10 {
		f := newLobbyFrame()
		if i%2 == 1 {
			f.Scope = "kitchen"
		}
		require.NoError(t, call.Send(&fanfarev1.PublishPipelineRequest{RequestId: uint64(i), Frame: f}))
	}
	require.NoError(t, call.CloseSend())
	for range 10 {
		response, err := call.Recv()
		require.NoError(t, err)
		if response.GetRequestId()%2 == 1 {
			require.Equal(t, "PERMISSION_DENIED", ReasonName(response.GetError().GetReason()))
		} else {
			require.NotZero(t, response.GetPublished().GetPosition().GetSequence())
		}
	}
}

// Every stored frame must be acknowledged before the call ends.
func TestTokenExpiry_EndsPublishPipeline(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newAuthFixture(t)
		start := time.Now()
		ctx := withAuthorization(t.Context(), "Bearer "+signToken(t, lobbyPublishGrant))
		client := fanfarev1.NewFanfareServiceClient(fx.conn)
		idleCall, err := client.PublishPipeline(ctx)
		require.NoError(t, err)
		busyCall, err := client.PublishPipeline(ctx)
		require.NoError(t, err)
		for acked := 0; ; acked++ {
			_ = busyCall.Send(&fanfarev1.PublishPipelineRequest{Frame: newLobbyFrame()}) // Recv reports the error
			response, err := busyCall.Recv()
			if err != nil {
				require.Equal(t, "TOKEN_EXPIRED", reasonOf(err))
				require.Len(t, fx.store.submissions(), acked)
				break
			}
			require.NotNil(t, response.GetPublished())
			time.Sleep(time.Second)
		}
		_, err = idleCall.Recv()
		require.Equal(t, "TOKEN_EXPIRED", reasonOf(err))
		require.Equal(t, testLifetime+testLeeway, time.Since(start))
	})
}

const (
	testLifetime = time.Minute
	testLeeway   = 5 * time.Second
)

var (
	adminGrant        = auth.Grant{Lifetime: testLifetime, Permissions: auth.Permissions{Admin: true}}
	lobbyPublishGrant = auth.Grant{Lifetime: testLifetime, Permissions: auth.Permissions{Publish: []auth.Permission{{Channel: "chat", Scope: "lobby"}}}}
)

func testKey() auth.Key {
	key, err := auth.ParseSecret("", bytes.Repeat([]byte("secret"), 10))
	if err != nil {
		panic(err)
	}
	return key
}

func testVerifier(t testing.TB) *auth.Verifier {
	t.Helper()
	v, err := auth.NewVerifier(t.Context(), auth.Config{Keys: []auth.Key{testKey()}, Leeway: testLeeway})
	require.NoError(t, err)
	return v
}

// subscribeGrant permits subscribing to every scope of the channels, for testLifetime.
func subscribeGrant(subject string, channels ...string) auth.Grant {
	g := auth.Grant{Subject: subject, Lifetime: testLifetime}
	for _, c := range channels {
		g.Permissions.Subscribe = append(g.Permissions.Subscribe, auth.Permission{Channel: c, Scope: "*"})
	}
	return g
}

func signToken(t testing.TB, g auth.Grant) string {
	t.Helper()
	token, err := auth.Sign(testKey(), g)
	require.NoError(t, err)
	return token
}

// newTokenFixture returns a fixture whose calls are authenticated as the user "alice", with
// permission to subscribe to the given channels.
func newTokenFixture(t *testing.T, channels ...string) *fixture {
	t.Helper()
	var verifier *auth.Verifier
	fx := newFixture(t, func(c *Config) {
		verifier = testVerifier(t)
		c.Verifier = verifier
	})
	caller, err := verifier.Verify(t.Context(), signToken(t, subscribeGrant("alice", channels...)))
	require.NoError(t, err)
	fx.caller = caller
	return fx
}

var chatLobby = backlog.StreamName{Channel: "chat", Scope: "lobby"}

func TestTokenExpiry_EndsSubscribe(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newTokenFixture(t, "chat")
		call := fx.subscribe(chatLobby, newConn())
		fx.publishEach(chatLobby, 3)
		call.readAll()
		time.Sleep(testLifetime + testLeeway - time.Nanosecond)
		fx.publish(chatLobby, 1)
		call.readAll()
		call.requireRunning()
		requireReason(t, call.requireEndsAfter(time.Nanosecond), "TOKEN_EXPIRED")
		fx.publish(chatLobby, 1)
		call.readAll()
		call.requireFrames(4)
		call.requireReconnect(4, 0)
	})
}

// When the token expires, the server discards the unsent frames and ends the call without
// waiting for a stalled client.
func TestTokenExpiry_DiscardsPendingFrames(t *testing.T) {
	t.Parallel()
	for _, largeFrames := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			fx := newTokenFixture(t, "chat")
			if largeFrames {
				fx.store.size = 100 << 10
			}
			call := fx.subscribe(chatLobby, newConn())
			time.Sleep(testLifetime) // the write timeout has not expired yet
			fx.publishEach(chatLobby, 20)
			requireBetween(t, call.inFlight(), 1, grpcsend.MaxInFlight)
			sendsBeforeExpiry := call.stream.sendCount.Load()
			requireReason(t, call.requireEndsAfter(testLeeway), "TOKEN_EXPIRED")
			call.readAll()
			require.Equal(t, sendsBeforeExpiry, call.stream.sendCount.Load())
		})
	}
}

// The expired deadline would otherwise fire the call's timer in a loop until the write timeout.
func TestTokenExpiry_EndsCallWithBlockedReconnect(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newTokenFixture(t, "chat")
		fx.server.cfg.MaxCallAge = time.Second
		fx.server.cfg.Revocations = loadedRevocations()
		call := fx.subscribe(chatLobby, newConn())
		fx.publishEach(chatLobby, grpcsend.MaxInFlight-2) // after Subscribed and CaughtUp
		time.Sleep(2 * time.Second)
		// Revoke the token, because a loop would keep the clock from advancing past an expiry.
		fx.server.cfg.Revocations.Add("alice", time.Now(), time.Now().Add(time.Hour))
		requireReason(t, call.requireEndsAfter(0), "TOKEN_EXPIRED")
	})
}

func TestTokenExpiry_BeforeSubscribed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newTokenFixture(t, "chat")
		fx.store.loadGate = make(chan struct{})
		call := fx.subscribe(chatLobby, newConn())
		time.Sleep(testLifetime + testLeeway)
		requireReason(t, call.wait(), "TOKEN_EXPIRED")
		close(fx.store.loadGate)
		call.readAll()
		require.Empty(t, call.responses)
	})
}

func TestTokenExpiry_EndsSession(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newTokenFixture(t, "chat")
		s := fx.startSession(newConn())
		s.subscribe(1, chatLobby)
		fx.publishEach(chatLobby, 3)
		s.readAll()
		s.requireFrames(1, 3)
		time.Sleep(testLifetime + testLeeway - time.Nanosecond)
		fx.publish(chatLobby, 1)
		s.readAll()
		s.requireRunning()
		time.Sleep(time.Nanosecond)
		requireReason(t, s.wait(), "TOKEN_EXPIRED")
		fx.publish(chatLobby, 1)
		s.readAll()
		s.requireFrames(1, 4)
		require.NotNil(t, s.received[len(s.received)-1].GetReconnect())
	})
}

func TestReauthenticate_ExtendsSession(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newTokenFixture(t, "chat")
		s := fx.startSession(newConn())
		s.subscribe(1, chatLobby)
		s.readAll()
		for range 10 {
			time.Sleep(testLifetime / 2)
			s.authenticate(signToken(t, subscribeGrant("alice", "chat")))
			responses := s.readAll()
			i := slices.IndexFunc(responses, func(r *fanfarev1.SessionResponse) bool { return r.GetAuthenticated() != nil })
			require.NotEqual(t, -1, i, "no Authenticated in %v", responses)
			require.WithinDuration(t, time.Now().Add(testLifetime), responses[i].GetAuthenticated().GetExpires().AsTime(), 0)
		}
		fx.publishEach(chatLobby, 2)
		s.readAll()
		s.requireFrames(1, 2)
		requireReason(t, s.requireEndsAfter(testLifetime+testLeeway), "TOKEN_EXPIRED")
	})
}

// If the new token does not permit a subscription, that subscription receives no frames
// after the server's Authenticated response.
func TestReauthenticate_EndsForbiddenSubscriptions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newTokenFixture(t, "a", "b", "c")
		s := fx.startSession(newConn())
		var streams []backlog.StreamName
		for _, channel := range []string{"a", "b", "c"} {
			streams = append(streams, backlog.StreamName{Channel: channel})
		}
		for i := range 30 {
			s.subscribe(uint32(i+1), streams[i%3])
		}
		s.readAll()
		// Publish without reading, so that frames are waiting to be sent when the token changes.
		for range 20 {
			for _, stream := range streams {
				fx.publish(stream, 1)
			}
			synctest.Wait()
		}
		s.authenticate(signToken(t, subscribeGrant("alice", "b", "d")))
		synctest.Wait()
		responses := s.readAll()
		authenticatedIndex := slices.IndexFunc(responses, func(r *fanfarev1.SessionResponse) bool { return r.GetAuthenticated() != nil })
		requireBetween(t, authenticatedIndex, 0, grpcsend.MaxInFlight)
		ended := map[uint32]bool{}
		for _, r := range responses[authenticatedIndex:] {
			for _, id := range r.GetSubscriptionIds() {
				if id%3 == 2 { // channel "b"
					require.Nil(t, r.GetEnded())
					continue
				}
				require.Equal(t, "PERMISSION_DENIED", ReasonName(r.GetEnded().GetError().GetReason()), summarize(r))
				ended[id] = true
			}
		}
		require.Len(t, ended, 20)
		for id := uint32(2); id <= 30; id += 3 {
			s.requireFrames(id, 20)
		}
		fx.requireUsedSlots(11) // the session and its ten subscriptions to channel "b"
		s.subscribe(1, streams[0])
		s.subscribe(31, backlog.StreamName{Channel: "d"})
		s.readAll()
		require.Nil(t, s.subs[1])
		require.NotNil(t, s.subs[31])
	})
}

func TestReauthenticate_EndsPausedAndLoadingSubscriptions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newTokenFixture(t, "a", "b")
		s := fx.startSession(newConn())
		pausedStream, permittedStream := backlog.StreamName{Channel: "a", Scope: "paused"}, backlog.StreamName{Channel: "b"}
		s.subscribeWithCredit(1, pausedStream, new(uint64))
		s.readAll()
		fx.publishEach(pausedStream, 3)
		fx.store.loadGate = make(chan struct{})
		s.subscribe(2, backlog.StreamName{Channel: "a", Scope: "slow"})
		s.subscribe(3, permittedStream)
		synctest.Wait()
		s.authenticate(signToken(t, subscribeGrant("alice", "b")))
		for _, r := range s.readAll() {
			if e := r.GetEnded().GetError(); e != nil {
				require.Equal(t, "PERMISSION_DENIED", ReasonName(e.GetReason()))
			}
		}
		require.Equal(t, []uint32{3}, slices.Collect(maps.Keys(s.subs)))
		s.addCredit(1, 1<<20)
		close(fx.store.loadGate)
		fx.publishEach(permittedStream, 2)
		s.readAll() // fails on any response for subscription 1 or 2
		s.requireFrames(3, 2)
	})
}

func TestReauthenticate_InvalidTokenEndsSession(t *testing.T) {
	t.Parallel()
	for name, token := range map[string]func(t *testing.T) string{
		"garbage":           func(*testing.T) string { return "token" },
		"empty":             func(*testing.T) string { return "" },
		"different subject": func(t *testing.T) string { return signToken(t, subscribeGrant("bob", "chat")) },
		"no subject":        func(t *testing.T) string { return signToken(t, subscribeGrant("", "chat")) },
		"Bearer prefix":     func(t *testing.T) string { return "Bearer " + signToken(t, subscribeGrant("alice", "chat")) },
		"oversized":         func(*testing.T) string { return string(make([]byte, 1<<20)) },
	} {
		synctest.Test(t, func(t *testing.T) {
			fx := newTokenFixture(t, "chat")
			s := fx.startSession(newConn())
			s.subscribe(1, chatLobby)
			s.readAll()
			s.authenticate(token(t))
			t.Log(name)
			requireReason(t, s.wait(), "UNAUTHENTICATED")
			fx.publish(chatLobby, 1)
			s.readAll()
			require.Zero(t, s.subs[1].frameCount)
		})
	}
}

func TestReauthenticate_ExpiredTokenEndsSession(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newTokenFixture(t, "chat")
		s := fx.startSession(newConn())
		shortLivedGrant := subscribeGrant("alice", "chat")
		shortLivedGrant.Lifetime = time.Second
		token := signToken(t, shortLivedGrant)
		time.Sleep(time.Second + testLeeway)
		s.authenticate(token)
		requireReason(t, s.wait(), "TOKEN_EXPIRED")
	})
}

// Clients need not know whether a server has authentication enabled.
func TestReauthenticate_AuthenticationDisabled(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		s := fx.startSession(newConn())
		s.authenticate("token")
		responses := s.readAll()
		require.Len(t, responses, 1)
		requireProtoEqual(t, &fanfarev1.Authenticated{}, responses[0].GetAuthenticated())
	})
}

// If a client sends tokens without reading the responses, the server must stop reading
// requests once its response queue is full.
func TestReauthenticate_Backpressure(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newTokenFixture(t, "chat")
		s := fx.startSession(newConn())
		token := signToken(t, subscribeGrant("alice", "chat"))
		const tokens = 3 * maxControlQueueSize
		for range tokens {
			s.authenticate(token)
		}
		synctest.Wait()
		require.LessOrEqual(t, tokens-len(s.requests), maxControlQueueSize+2*grpcsend.MaxInFlight)
		require.Len(t, s.readAll(), tokens)
	})
}

func TestTokenExpiry_TrustedCallerNeverExpires(t *testing.T) {
	t.Parallel()
	for _, authEnabled := range []bool{false, true} {
		t.Run(fmt.Sprint("authentication=", authEnabled), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				fx := newFixture(t, func(c *Config) {
					if authEnabled {
						c.Verifier = testVerifier(t)
					}
				})
				fx.caller = auth.Trusted()
				call := fx.subscribe(chatLobby, newConn())
				call.stream.readContinuously()
				time.Sleep(2 * time.Hour)
				call.requireRunning()
			})
		})
	}
}

// The health service needs no token, so a Watch call outlives the token that it was opened
// with.
func TestTokenExpiry_EndsReflectionButNotHealth(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newAuthFixture(t)
		start := time.Now()
		ctx := withAuthorization(t.Context(), "Bearer "+signToken(t, adminGrant))
		watch, err := grpc_health_v1.NewHealthClient(fx.conn).Watch(ctx, &grpc_health_v1.HealthCheckRequest{})
		require.NoError(t, err)
		_, err = watch.Recv()
		require.NoError(t, err)
		call, err := reflectionv1.NewServerReflectionClient(fx.conn).ServerReflectionInfo(ctx)
		require.NoError(t, err)
		list := &reflectionv1.ServerReflectionRequest{MessageRequest: &reflectionv1.ServerReflectionRequest_ListServices{}}
		require.NoError(t, call.Send(list))
		_, err = call.Recv()
		require.NoError(t, err)
		_, err = call.Recv()
		require.Equal(t, "TOKEN_EXPIRED", reasonOf(err))
		require.Equal(t, testLifetime+testLeeway, time.Since(start))

		synctest.Wait()
		fx.health.SetServingStatus("", grpc_health_v1.HealthCheckResponse_SERVICE_UNKNOWN)
		response, err := watch.Recv()
		require.NoError(t, err)
		require.Equal(t, grpc_health_v1.HealthCheckResponse_SERVICE_UNKNOWN, response.GetStatus())
	})
}

// Measures the overhead of authentication on a unary call, over loopback with a no-op
// store.
func BenchmarkPublishWithAuthentication(b *testing.B) {
	for _, authEnabled := range []bool{false, true} {
		b.Run(fmt.Sprint("authentication=", authEnabled), func(b *testing.B) {
			config := Config{Logger: slog.New(slog.DiscardHandler)}
			ctx := b.Context()
			if authEnabled {
				config.Verifier = testVerifier(b)
				ctx = withAuthorization(ctx, "Bearer "+signToken(b, lobbyPublishGrant))
			}
			client, _, _ := serve(b, configuredServer(&discardingStore{}, config))
			request := &fanfarev1.PublishRequest{Frame: newLobbyFrame()}
			b.ReportAllocs()
			for b.Loop() {
				if _, err := client.Publish(ctx, request); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

// discardingStore does not record publications.
type discardingStore struct{ fakeStore }

func (s *discardingStore) Submit(_ context.Context, p backlog.Publication, done func(backlog.Outcome, error)) {
	done(s.assignPosition(p), nil)
}
