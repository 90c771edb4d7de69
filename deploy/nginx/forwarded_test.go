//go:build e2e

package nginx_test

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const (
	localClient, remoteClient = "127.0.0.1", "203.0.113.7"
	// clientFromHeader lets a test on loopback choose the address that nginx sees.
	clientFromHeader = "set_real_ip_from 127.0.0.1; real_ip_header Test-Client;"
)

// requireForwarded subscribes through a proxy to a stream that has been sealed.
func requireForwarded(t *testing.T, address, client string, want int) {
	t.Helper()
	request, err := http.NewRequestWithContext(testContext(t), http.MethodGet, "http://"+address+"/v1/events/c/s", nil)
	require.NoError(t, err)
	request.Header.Set("Test-Client", client)
	response, err := httpClient.Do(request)
	require.NoError(t, err)
	defer response.Body.Close()
	require.Equal(t, want, response.StatusCode)
	body, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	require.Contains(t, string(body), map[int]string{http.StatusOK: "data: private", http.StatusForbidden: "--insecure-allow-remote"}[want])
}

func serveWithoutKeys(t *testing.T) (httpAddress, grpcAddress string) {
	t.Helper()
	httpAddress = testenv.FreeAddress(t)
	_, grpcAddress = servicetest.Serve(t, "--store", "sqlite::memory:", "--http", httpAddress)
	require.NoError(t, servicetest.Command(t, "publish", "c", "s", "--data", "private", "--seal", "--server", grpcAddress).Run())
	return httpAddress, grpcAddress
}

func TestServerWithoutKeys_RefusesRemoteClientsOfNginx(t *testing.T) {
	t.Parallel()
	httpAddress, grpcAddress := serveWithoutKeys(t)
	shipped := startNginx(t, upstreams{http: []string{httpAddress}, grpc: []string{grpcAddress}}, "http2_max_concurrent_streams", clientFromHeader+" http2_max_concurrent_streams")
	site := func(settings string) string {
		return startCustomNginx(t, fmt.Sprintf("server { listen LISTEN; %s location / { proxy_pass http://%s; %s } }", clientFromHeader, httpAddress, settings)).http
	}
	for _, address := range []string{
		shipped.http, site("proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;"), site("proxy_set_header X-Real-IP $remote_addr;"),
	} {
		requireForwarded(t, address, localClient, http.StatusOK)
		requireForwarded(t, address, remoteClient, http.StatusForbidden)
	}
	requireForwarded(t, site("proxy_http_version 1.0; proxy_set_header Connection close;"), remoteClient, http.StatusForbidden) // the defaults before 1.29.7

	client := fanfarev1.NewFanfareServiceClient(dial(t, shipped.grpc))
	for address, want := range map[string]codes.Code{localClient: codes.OK, remoteClient: codes.PermissionDenied} {
		_, err := client.ListStreams(metadata.AppendToOutgoingContext(testContext(t), "test-client", address), &fanfarev1.ListStreamsRequest{})
		require.Equal(t, want, status.Code(err))
	}
}

func TestServerWithoutKeys_ServesLocalClientsOfVite(t *testing.T) {
	t.Parallel()
	target, _ := serveWithoutKeys(t)
	for _, proxy := range []string{`"http://%s"`, `{target: "http://%s", xfwd: true}`} {
		address := testenv.FreeAddress(t)
		host, port, err := net.SplitHostPort(address)
		require.NoError(t, err)
		vite := exec.Command(filepath.Join(os.Getenv("FANFARE_TEST_E2E_PACKAGES"), "node_modules/.bin/vite"), "--host", host, "--port", port, "--strictPort")
		vite.Dir = t.TempDir()
		config := `export default {server: {proxy: {"/v1": ` + fmt.Sprintf(proxy, target) + `}}}`
		require.NoError(t, os.WriteFile(filepath.Join(vite.Dir, "vite.config.mjs"), []byte(config), 0o644))
		_, err = servicetest.Launch(t, vite).AwaitOutput(testContext(t), "ready in")
		require.NoError(t, err)
		requireForwarded(t, "localhost:"+port, localClient, http.StatusOK)

		tunnel := startCustomNginx(t, fmt.Sprintf("server { listen LISTEN; %s location / { proxy_pass http://%s; proxy_set_header X-Forwarded-For $remote_addr; } }", clientFromHeader, address))
		requireForwarded(t, tunnel.http, remoteClient, http.StatusForbidden)
	}
}
