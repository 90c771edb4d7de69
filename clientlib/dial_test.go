package clientlib_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	"github.com/fanfare-io/fanfare/clientlib"
)

// The Helm chart and the Compose file both name the host "fanfare".
func TestDialOptions_HostNamedFanfare(t *testing.T) {
	conn, err := grpc.NewClient("fanfare:7420", append(clientlib.DialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	require.NoError(t, err)
	defer conn.Close()
	require.Equal(t, "dns:///fanfare:7420", conn.CanonicalTarget())
}

// Some DNS servers never answer the query for a service config.
func TestDial_AsksOnlyOtherResolversForServiceConfig(t *testing.T) {
	t.Parallel()
	for target, scheme := range map[string]string{"a:7420": "dns", "dns:///a:7420": "dns", "own:///a:7420": "own"} {
		disabled := make(chan bool, 1)
		r := manual.NewBuilderWithScheme(scheme)
		r.BuildCallback = func(_ resolver.Target, _ resolver.ClientConn, o resolver.BuildOptions) {
			disabled <- o.DisableServiceConfig
		}
		r.InitialState(resolver.State{})
		client, err := clientlib.Dial(target, clientlib.WithDialOptions(grpc.WithResolvers(r), grpc.WithNoProxy()))
		require.NoError(t, err)
		ctx, cancel := context.WithCancel(t.Context())
		go func() { _, _ = client.GetStream(ctx, clientlib.Stream{Channel: "c"}) }() // the first call starts the resolver
		require.Equal(t, scheme == "dns", <-disabled, target)
		cancel()
		require.NoError(t, client.Close())
	}
}
