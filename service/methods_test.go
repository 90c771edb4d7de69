package service

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/fanfare-io/fanfare/service/auth"
)

// The method table that Methods returns is written by hand. It must list exactly the
// registered RPCs, with attributes that agree with their gRPC descriptors.
func TestMethods_MatchServiceDescriptors(t *testing.T) {
	t.Parallel()
	grpcServer := grpc.NewServer()
	defer grpcServer.Stop()
	testServer(nil).Register(grpcServer)
	remainingMethods := Methods()
	for service, info := range grpcServer.GetServiceInfo() {
		for _, desc := range info.Methods {
			name := "/" + service + "/" + desc.Name
			m, ok := remainingMethods[name]
			require.True(t, ok, "add %s to the method table", name)
			require.Contains(t, validRequests, name, "the auth tests need a request for every method")
			delete(remainingMethods, name)

			assert.Equal(t, desc.IsClientStream || desc.IsServerStream, m.Streaming, "%s: Streaming", name)
			assert.Equal(t, service == grpc_health_v1.Health_ServiceDesc.ServiceName, m.Public, "%s: Public", name)
			assert.Equal(t, m.Public || m.anyToken, m.action == 0, "%s: action", name)
			assert.Equal(t, m.action == auth.Ephemeral || m.action == auth.Enqueue || m.action == auth.Edge && !m.readsRevocations, m.Publishes, "%s: Publishes", name)
			assert.Equal(t, desc.Name == "CloseStream" || desc.Name == "SealStream", m.EndsStream, "%s: EndsStream", name)
			assert.Equal(t, desc.IsClientStream, m.GRPCOnly, "%s: GRPCOnly", name)
			isFanfare := strings.HasPrefix(service, "fanfare.")
			assert.Equal(t, isFanfare && m.Streaming, m.handlesDrainAndExpiry, "%s: handlesDrainAndExpiry", name)
			isPaginated := strings.HasPrefix(desc.Name, "List") || strings.HasPrefix(desc.Name, "Read")
			returnsTask := desc.Name == "ClaimTask" || desc.Name == "RequeueTask" || desc.Name == "CancelTask"
			assert.Equal(t, isFanfare && isPaginated || returnsTask || desc.Name == "GetStream" || desc.Name == "GetPresence" || desc.Name == "GetOutbox" || desc.Name == "GetReplica", m.largeResponse, "%s: largeResponse", name)
		}
	}
	require.Empty(t, remainingMethods, "the table lists methods that are not registered")
}
