//go:build e2e

package conformance_test

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// cluster is two fanfare processes that share a PostgreSQL database. Each process keeps
// its address across restarts.
type cluster struct {
	databaseURL string
	flags       []string
	replicas    []*replica
	// processes includes those that have stopped.
	processes []*servicetest.Process
}

type replica struct {
	address string
	process *servicetest.Process // nil while stopped
	client  fanfarev1.FanfareServiceClient
}

func newCluster(t *testing.T, flags ...string) *cluster {
	t.Helper()
	c := &cluster{databaseURL: pgtest.NewDatabase(t), flags: flags}
	for range 2 {
		address := testenv.FreeAddress(t)
		conn := clienttest.Connect(t, []string{address}, grpc.WithConnectParams(fastReconnect), grpc.WithPerRPCCredentials(bearerToken(signToken(t, "", time.Hour))))
		c.replicas = append(c.replicas, &replica{address: address, client: fanfarev1.NewFanfareServiceClient(conn)})
	}
	t.Cleanup(func() {
		for _, r := range c.replicas {
			if r.process == nil {
				continue
			}
			r.process.Kill()
			if t.Failed() {
				t.Logf("log of %s:\n%s", r.address, r.process.Log())
			}
		}
		for _, p := range c.processes {
			p.AssertNoPanic(t)
		}
	})
	c.start(t)
	return c
}

var fastReconnect = grpc.ConnectParams{
	Backoff:           backoff.Config{BaseDelay: 10 * time.Millisecond, Multiplier: 1, MaxDelay: 10 * time.Millisecond},
	MinConnectTimeout: time.Second,
}

func (c *cluster) addresses() (addresses []string) {
	for _, r := range c.replicas {
		addresses = append(addresses, r.address)
	}
	return addresses
}

// start starts any stopped replicas. They keep running after test t ends.
func (c *cluster) start(t *testing.T) {
	t.Helper()
	for _, r := range c.replicas {
		if r.process != nil {
			continue
		}
		args := []string{"serve", "--store", c.databaseURL, "--grpc", r.address, "--http", "off", "--drain-delay", "200ms", "--replicas", "2"}
		var err error
		r.process, err = servicetest.StartProcess(servicetest.Command(t, append(args, c.flags...)...))
		require.NoError(t, err)
		c.processes = append(c.processes, r.process)
		_, err = r.process.AwaitReady(t.Context())
		require.NoError(t, err)
	}
}

// selectReplicas returns the replicas that a test step should kill or drain.
func (c *cluster) selectReplicas(t *testing.T, step replicaStep, channel string) []*replica {
	t.Helper()
	if step.All {
		return c.running()
	}
	// Find the replica to which the client under test is subscribed. The test runner
	// opens temporary subscriptions of its own (see runner.awaitReplicas), so poll until
	// only one replica reports a subscriber.
	var servingReplicas []*replica
	testenv.Eventually(t, "exactly one replica to serve scope "+step.ReplicaServing, func() bool {
		servingReplicas = slices.DeleteFunc(c.running(), func(r *replica) bool {
			response, err := r.client.GetStream(clienttest.Context(t), &fanfarev1.GetStreamRequest{Channel: channel, Scope: step.ReplicaServing}, grpc.WaitForReady(true))
			require.NoError(t, err)
			return response.GetStream().GetSubscribers() == 0
		})
		return len(servingReplicas) == 1
	})
	return servingReplicas
}

func (c *cluster) running() (running []*replica) {
	for _, r := range c.replicas {
		if r.process != nil {
			running = append(running, r)
		}
	}
	return running
}

func (c *cluster) kill(replicas []*replica) {
	// Suspend every replica first. Otherwise a client could reconnect to a replica that is
	// about to be killed, and be interrupted twice.
	for _, r := range replicas {
		_ = r.process.Signal(syscall.SIGSTOP) // fails only if the process has already exited
	}
	for _, r := range replicas {
		r.process.Kill()
		r.process = nil
	}
}

// drain shuts replicas down gracefully.
func (c *cluster) drain(t *testing.T, replicas []*replica) {
	t.Helper()
	for _, r := range replicas {
		require.NoError(t, r.process.Signal(syscall.SIGTERM))
	}
	for _, r := range replicas {
		require.NoError(t, r.process.AwaitExit(t.Context()))
		r.process = nil
	}
}

const jwtSecret = "conformance-suite-jwt-signing-secret"

// authFlags returns flags that make a server require tokens and reject them as soon as they
// expire.
func authFlags(t *testing.T) []string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(file, []byte(jwtSecret), 0o600))
	return []string{"--jwt-secret-file", file, "--jwt-leeway", "0s"}
}

// signToken returns a token with all permissions.
func signToken(t *testing.T, subject string, lifetime time.Duration) string {
	t.Helper()
	return signBackdatedToken(t, subject, lifetime, 0)
}

func signBackdatedToken(t *testing.T, subject string, lifetime, backdate time.Duration) string {
	t.Helper()
	allStreams := []map[string]string{{"channel": "*", "scope": "*"}}
	token, err := jwt.NewWithClaims(jwt.SigningMethodHS256, jwt.MapClaims{
		"sub": subject,
		"iat": time.Now().Add(-backdate).Unix(),
		"exp": time.Now().Add(lifetime).Unix(),
		"fanfare": map[string]any{
			"subscribe": allStreams, "publish": allStreams, "seal": allStreams, "presence": allStreams, "work": allStreams,
			"enqueue": allStreams, "admin": true, "edge": true,
		},
	}).SignedString([]byte(jwtSecret))
	require.NoError(t, err)
	return token
}

// bearerToken authenticates the RPCs that the test runner makes directly, without the
// client under test.
type bearerToken string

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (b bearerToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + string(b)}, nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (b bearerToken) RequireTransportSecurity() bool { return false }
