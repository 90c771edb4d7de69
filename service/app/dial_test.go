package app

import (
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
)

// The Helm chart and the Compose file both name the host "fanfare".
func TestDial_HostNamedFanfare(t *testing.T) {
	t.Parallel()
	conn, err := Dial([]string{"fanfare:7420"}, nil)
	require.NoError(t, err)
	defer conn.Close()
	require.Equal(t, "dns:///fanfare:7420", conn.CanonicalTarget())
}

// Some DNS servers never answer the query for a service config.
func TestDial_DoesNotAskDNSForServiceConfig(t *testing.T) {
	t.Parallel()
	disabled := make(chan bool, 1)
	dns := manual.NewBuilderWithScheme("dns")
	dns.BuildCallback = func(_ resolver.Target, _ resolver.ClientConn, o resolver.BuildOptions) {
		disabled <- o.DisableServiceConfig
	}
	conn, err := Dial([]string{"a:7420"}, nil, grpc.WithResolvers(dns), grpc.WithNoProxy())
	require.NoError(t, err)
	defer conn.Close()
	conn.Connect()
	require.True(t, <-disabled)
}
