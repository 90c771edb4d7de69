// Package haproxytest runs deploy/haproxy/haproxy.cfg in tests. It needs Linux, where all of
// 127.0.0.0/8 is loopback, and HAProxy 3.1 or later in FANFARE_TEST_HAPROXY or on PATH.
//
// This package is not part of the supported Go API and may change in any release.
package haproxytest

import (
	"cmp"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Proxy is a running HAProxy process. It is safe for concurrent use.
type Proxy struct {
	// GRPC and HTTP are the public addresses, and Relay is the address of the health check
	// relay. Each is HOST:PORT.
	GRPC, HTTP, Relay string

	process *servicetest.Process
	dns     *nameServer
}

// Start runs HAProxy until the test ends, in front of the replicas at the given IP addresses. It
// changes only the configuration's bind addresses and name server. It returns once HAProxy listens,
// which is before any replica is up; see [Proxy.AwaitUp].
func Start(t testing.TB, ips ...string) *Proxy {
	t.Helper()
	return StartConfig(t, Config(t), ips...)
}

// Config returns the text of deploy/haproxy/haproxy.cfg.
func Config(t testing.TB) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(testenv.Root(t), "deploy", "haproxy", "haproxy.cfg"))
	require.NoError(t, err)
	return string(text)
}

// StartConfig is like [Start], but runs an edited copy of [Config].
func StartConfig(t testing.TB, config string, ips ...string) *Proxy {
	t.Helper()
	binary := findBinary(t)
	ip := testenv.FreeIP(t)
	p := &Proxy{GRPC: ip + ":7420", HTTP: ip + ":7480", Relay: ip + ":7481", dns: startNameServer(t)}
	p.SetReplicas(ips...)
	for old, replacement := range map[string]string{
		"bind :7420":          "bind " + p.GRPC,
		"bind :7480":          "bind " + p.HTTP,
		"bind 127.0.0.1:7481": "bind " + p.Relay,
		"addr 127.0.0.1 ":     "addr " + ip + " ",
		"parse-resolv-conf":   "nameserver test " + p.dns.conn.LocalAddr().String(),
	} {
		require.Contains(t, config, old)
		config = strings.ReplaceAll(config, old, replacement)
	}
	file := filepath.Join(t.TempDir(), "haproxy.cfg")
	require.NoError(t, os.WriteFile(file, []byte(config), 0o600))
	p.process = servicetest.Launch(t, exec.Command(binary, "-db", "-f", file))
	for _, address := range []string{p.GRPC, p.HTTP} {
		testenv.Eventually(t, "HAProxy listens on "+address, func() bool {
			require.NotContains(t, p.Log(), "Fatal errors")
			conn, err := net.Dial("tcp", address)
			if err == nil {
				_ = conn.Close()
			}
			return err == nil
		})
	}
	return p
}

func findBinary(t testing.TB) string {
	t.Helper()
	testenv.Integration(t)
	const remedy = "run make test-e2e, or set FANFARE_TEST_HAPROXY to HAProxy 3.1 or later"
	binary := cmp.Or(os.Getenv("FANFARE_TEST_HAPROXY"), "haproxy")
	version, err := exec.Command(binary, "-v").CombinedOutput()
	require.NoError(t, err, "cannot run %s; %s\n%s", binary, remedy, version)
	err = exec.Command(binary, "-cc", "version_atleast(3.1)").Run()
	require.NoError(t, err, "%s is too old; %s\n%s", binary, remedy, version)
	return binary
}

// SetReplicas changes the IPv4 addresses of the DNS name "fanfare". HAProxy asks every second.
// Without addresses, the name does not exist, and HAProxy keeps the replicas that it knows.
func (p *Proxy) SetReplicas(ips ...string) { p.dns.ips.Store(&ips) }

// Log returns HAProxy's output so far. It has lines such as "Server grpc/replica1 is DOWN" and
// "Server http/replica2 is UP", for the backends "grpc", "http" and "ready".
func (p *Proxy) Log() string { return p.process.Log() }

// PID returns the process ID.
func (p *Proxy) PID() int { return p.process.PID() }

// AwaitUp waits until each of the named backends has exactly n replicas that take requests.
// HAProxy marks no replica down until the backend "ready" has one, which can take 10 s.
func (p *Proxy) AwaitUp(t testing.TB, n int, backends ...string) {
	t.Helper()
	for _, backend := range backends {
		testenv.Eventually(t, fmt.Sprintf("backend %s has %d replicas", backend, n), func() bool { return CountUp(p.Log(), backend) == n })
	}
}

// CountUp returns the number of replicas that take requests in a backend, according to the log of
// one HAProxy process. It follows each replica's state instead of reading the last line's total,
// because HAProxy's threads can log changes of different replicas out of order.
func CountUp(log, backend string) int {
	up := map[string]bool{}
	for _, change := range regexp.MustCompile(`Server `+backend+`/(\S+) (.*) \d+ active and`).FindAllStringSubmatch(log, -1) {
		replica, state := change[1], change[2]
		if strings.HasPrefix(state, "is UP") {
			up[replica] = true
		} else {
			delete(up, replica)
		}
	}
	return len(up)
}
