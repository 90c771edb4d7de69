package clientlib_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/fanfare-io/fanfare/clientlib"
)

// The Helm chart and the Compose file both name the host "fanfare".
func TestDialOptions_HostNamedFanfare(t *testing.T) {
	conn, err := grpc.NewClient("fanfare:7420", append(clientlib.DialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	require.NoError(t, err)
	defer conn.Close()
	require.Equal(t, "dns:///fanfare:7420", conn.CanonicalTarget())
}
