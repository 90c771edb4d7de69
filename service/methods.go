package service

import (
	"maps"

	"google.golang.org/grpc/health/grpc_health_v1"
	reflectionv1 "google.golang.org/grpc/reflection/grpc_reflection_v1"
	reflectionv1alpha "google.golang.org/grpc/reflection/grpc_reflection_v1alpha"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
)

// Method holds the properties of an RPC that interceptors and the HTTP gateway need.
type Method struct {
	// Public is true if the RPC needs no token.
	Public bool
	// Streaming is true if the client, the server or both send a stream of messages.
	Streaming bool
	// Publishes is true if the RPC stores frames or tasks. A proxy that loses the connection during
	// such a call must report OUTCOME_UNKNOWN, because a retry could store them twice.
	Publishes bool
	// EndsStream is true if the RPC closes or seals a stream. A proxy must report OUTCOME_UNKNOWN
	// for such a call too, because a retry could end a stream that has since been reopened.
	EndsStream bool
	// GRPCOnly is true for client-streaming RPCs, which the HTTP gateway rejects.
	GRPCOnly bool

	// action is the permission that the token must grant on at least one stream. The
	// handler then checks the permission on the streams named in the request.
	action auth.Action
	// anyToken marks an RPC that needs a valid token but no permission.
	anyToken bool
	// largeResponse marks a unary RPC whose small request can produce a large response. The
	// server limits the number of such responses that each client connection has left
	// unread, and the number of such calls that one identity runs at a time. GetStream has the mark
	// for the second limit, because it uses the connections that start subscriptions. Every unary RPC
	// that returns stored data has the mark, on which recheckToken relies.
	largeResponse bool
	// readsRevocations marks the RPCs with which edges read revocations. They have a quota of their own.
	readsRevocations bool
	// handlesDrainAndExpiry marks a streaming RPC whose handler ends the call when the
	// server drains or the token expires. For other streaming RPCs, the
	// closeOnDrainOrExpiry interceptor ends the call.
	handlesDrainAndExpiry bool
}

// subscribes reports whether the RPC is Subscribe, Session or Watch.
func (m Method) subscribes() bool { return m.Streaming && m.action == auth.Subscribe }

// methods describes every RPC that the server registers. Add new RPCs here: when
// authentication is enabled, unlisted RPCs are denied.
var methods = map[string]Method{
	fanfarev1.FanfareService_Publish_FullMethodName:           {action: auth.Ephemeral, Publishes: true},
	fanfarev1.FanfareService_PublishBatch_FullMethodName:      {action: auth.Ephemeral, Publishes: true},
	fanfarev1.FanfareService_PublishPipeline_FullMethodName:   {action: auth.Ephemeral, Publishes: true, Streaming: true, GRPCOnly: true, handlesDrainAndExpiry: true},
	fanfarev1.FanfareService_Subscribe_FullMethodName:         {action: auth.Subscribe, Streaming: true, handlesDrainAndExpiry: true},
	fanfarev1.FanfareService_Session_FullMethodName:           {action: auth.Subscribe, Streaming: true, GRPCOnly: true, handlesDrainAndExpiry: true},
	fanfarev1.FanfareService_Watch_FullMethodName:             {action: auth.Subscribe, Streaming: true, handlesDrainAndExpiry: true},
	fanfarev1.FanfareService_ConfirmWatch_FullMethodName:      {action: auth.Subscribe},
	fanfarev1.FanfareService_ReadFrames_FullMethodName:        {action: auth.Subscribe, largeResponse: true},
	fanfarev1.FanfareService_GetStream_FullMethodName:         {action: auth.Subscribe, largeResponse: true},
	fanfarev1.FanfareService_ListStreams_FullMethodName:       {action: auth.Subscribe, largeResponse: true},
	fanfarev1.FanfareService_GetOutbox_FullMethodName:         {action: auth.Admin, largeResponse: true},
	fanfarev1.FanfareService_GetReplica_FullMethodName:        {action: auth.Admin, largeResponse: true},
	fanfarev1.FanfareService_CloseStream_FullMethodName:       {action: auth.Admin, EndsStream: true},
	fanfarev1.FanfareService_SealStream_FullMethodName:        {action: auth.Seal, EndsStream: true},
	fanfarev1.FanfareService_GetPolicy_FullMethodName:         {action: auth.Admin},
	fanfarev1.FanfareService_ListPolicies_FullMethodName:      {action: auth.Admin, largeResponse: true},
	fanfarev1.FanfareService_SetPolicy_FullMethodName:         {action: auth.Admin},
	fanfarev1.FanfareService_Revoke_FullMethodName:            {action: auth.Admin},
	fanfarev1.FanfareService_ReadRevocations_FullMethodName:   {action: auth.Edge, largeResponse: true, readsRevocations: true},
	fanfarev1.FanfareService_GetOldRevocations_FullMethodName: {action: auth.Edge, readsRevocations: true},
	fanfarev1.FanfareService_GetPresence_FullMethodName:       {action: auth.Subscribe, largeResponse: true},
	fanfarev1.FanfareService_ReportPresence_FullMethodName:    {action: auth.Edge, Publishes: true},

	fanfarev1.TaskService_Enqueue_FullMethodName:      {action: auth.Enqueue, Publishes: true},
	fanfarev1.TaskService_Work_FullMethodName:         {action: auth.Work, Streaming: true, GRPCOnly: true, handlesDrainAndExpiry: true},
	fanfarev1.TaskService_ClaimTask_FullMethodName:    {action: auth.Work, largeResponse: true},
	fanfarev1.TaskService_CompleteTask_FullMethodName: {action: auth.Work},
	fanfarev1.TaskService_FailTask_FullMethodName:     {action: auth.Work},
	fanfarev1.TaskService_ExtendTask_FullMethodName:   {action: auth.Work},
	fanfarev1.TaskService_ListTasks_FullMethodName:    {action: auth.Admin, largeResponse: true},
	fanfarev1.TaskService_ListGroups_FullMethodName:   {action: auth.Admin, largeResponse: true},
	fanfarev1.TaskService_RequeueTask_FullMethodName:  {action: auth.Admin, largeResponse: true},
	fanfarev1.TaskService_CancelTask_FullMethodName:   {action: auth.Admin, largeResponse: true},

	grpc_health_v1.Health_Check_FullMethodName: {Public: true},
	grpc_health_v1.Health_List_FullMethodName:  {Public: true},
	grpc_health_v1.Health_Watch_FullMethodName: {Public: true, Streaming: true},

	reflectionv1.ServerReflection_ServerReflectionInfo_FullMethodName:      {anyToken: true, Streaming: true, GRPCOnly: true},
	reflectionv1alpha.ServerReflection_ServerReflectionInfo_FullMethodName: {anyToken: true, Streaming: true, GRPCOnly: true},
}

// Methods returns every RPC that [Server.Register] registers, keyed by full method name
// ("/fanfare.v1.FanfareService/Publish"). The caller may modify the map.
func Methods() map[string]Method { return maps.Clone(methods) }
