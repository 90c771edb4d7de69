//go:build e2e && compat

package conformance_test

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
	"github.com/fanfare-io/fanfare/service/servicetest/tlstest"
)

// privateHosts returns a prefix that runs a command in a mount namespace with its own /etc/hosts,
// and a function that sets the addresses of the names in that file. The names must end in ".test".
func privateHosts(t *testing.T, names ...string) (inNamespace []string, resolveTo func(ips ...string)) {
	t.Setenv("RESOLV_MULTI", "on") // makes glibc return every matching line
	t.Setenv("no_proxy", os.Getenv("no_proxy")+",.test")
	t.Setenv("NO_PROXY", os.Getenv("no_proxy"))
	hosts := filepath.Join(t.TempDir(), "hosts")
	inNamespace = []string{"unshare", "--map-root-user", "--mount", "sh", "-c", `mount --bind "$0" /etc/hosts && exec "$@"`, hosts}
	return inNamespace, func(ips ...string) {
		var lines strings.Builder
		for _, ip := range ips {
			fmt.Fprintln(&lines, ip, strings.Join(names, " "))
		}
		require.NoError(t, os.WriteFile(hosts, []byte(lines.String()), 0o600))
	}
}

// TestDNSName gives every client one name for several replicas. The certificate is valid for the
// name but not for the addresses.
func TestDNSName(t *testing.T) {
	const lookupTimeout = 90 * time.Second // clients look up the name every 30 s
	certificates := tlstest.New(t)
	_, port, err := net.SplitHostPort(testenv.FreeAddress(t))
	require.NoError(t, err)

	// Each replica has its own store, so the epoch of a position identifies the replica.
	processes, addressByEpoch := map[string]*servicetest.Process{}, map[string]string{}
	epoch := func(position string) string { return position[:strings.LastIndex(position, "-")] }
	for _, ip := range []string{"127.0.0.10", "127.0.0.20", "127.0.0.3", "127.0.0.4"} { // sorted as text
		address := net.JoinHostPort(ip, port)
		processes[ip], _ = servicetest.Serve(t, "--grpc", address, "--data-dir", t.TempDir(),
			"--tls-cert-file", certificates.Cert, "--tls-key-file", certificates.Key)
		config := certificates.ClientConfig(t)
		config.ServerName = tlstest.Name
		client, err := clientlib.Dial(address, clientlib.WithTLS(config))
		require.NoError(t, err)
		published, err := client.Publish(t.Context(), clientlib.FrameInput{Stream: clientlib.Stream{Channel: "c"}})
		require.NoError(t, err)
		require.NoError(t, client.Close())
		addressByEpoch[epoch(published.Position.String())] = ip
	}

	inNamespace, resolveTo := privateHosts(t, tlstest.Name, "wrong.test")
	resolveTo("127.0.0.4", "127.0.0.3", "127.0.0.20")

	t.Setenv("FANFARE_CONFORMANCE_CA_FILE", certificates.CA)
	agents, misdirected := map[string]*agent{}, map[string]*agent{}
	for language, command := range agentCommands(t) {
		command = slices.Concat(inNamespace, command)
		agents[language] = startAgent(t, command, []string{tlstest.Name + ":" + port}, false, nil)
		misdirected[language] = startAgent(t, command, []string{"wrong.test:" + port}, false, nil)
		misdirected[language].send(message{"op": "publish", "id": "p", "channel": "c", "scope": "", "payload": ""})
	}

	// Every publish must succeed, also while a client still has the old addresses.
	awaitReplica := func(want string, limit time.Duration) {
		t.Helper()
		got := map[string]string{}
		for deadline := time.Now().Add(limit); ; time.Sleep(100 * time.Millisecond) {
			agreed := true
			for language, a := range agents {
				for _, op := range []string{"publish", "publish_pipelined"} {
					a.send(message{"op": op, "id": "p", "channel": "c", "scope": "", "payload": ""})
					event := a.nextWithin(lookupTimeout, "p")
					require.Equal(t, "published", event.text("event"), "%s: %v", language, event)
					got[language+" "+op] = addressByEpoch[epoch(event.text("position"))]
					agreed = agreed && got[language+" "+op] == want
				}
			}
			if agreed {
				return
			}
			require.True(t, time.Now().Before(deadline), "want every client on %s, got %v", want, got)
		}
	}
	awaitReplica("127.0.0.20", 10*time.Second)

	// No connection fails here, so only a periodic lookup finds the new replica.
	resolveTo("127.0.0.4", "127.0.0.3", "127.0.0.20", "127.0.0.10")
	awaitReplica("127.0.0.10", lookupTimeout)

	processes["127.0.0.10"].Kill()
	awaitReplica("127.0.0.20", 10*time.Second)

	resolveTo("127.0.0.4", "127.0.0.3")
	awaitReplica("127.0.0.3", lookupTimeout)

	// These publishes have had a minute. They have failed or, in Go, are still being retried.
	for language, a := range misdirected {
		event, _, err := a.pop("p")
		require.NoError(t, err)
		require.NotEqual(t, "published", event.text("event"), "%s accepted a certificate for another name", language)
	}
}
