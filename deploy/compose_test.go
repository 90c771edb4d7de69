//go:build deploy

package deploy_test

import (
	"encoding/json"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/dns/dnsmessage"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestCompose(t *testing.T) {
	t.Parallel()
	replicas, servers := startComposeReplicas(t)
	require.Len(t, replicas, 3)
	proxy := startComposeProxy(t, replicas)
	instances := map[string]bool{}
	testenv.Eventually(t, "the proxy reaches every replica", func() bool {
		var health struct{ Instance string }
		if body, ok := httpGet("http://" + proxy.ip + ":7480/healthz"); ok {
			require.NoError(t, json.Unmarshal([]byte(body), &health))
			instances[health.Instance] = true
		}
		return len(instances) == len(replicas)
	})

	publishArgs := []string{"publish", "news", "sport", "--data", "hello"}
	require.Error(t, proxy.command(publishArgs...).Run(), "a token must be required")
	proxy.env = append(proxy.env, "FANFARE_TOKEN="+run(t, replicas[0].command("token", "--publish", "*", "--subscribe", "*", "--enqueue", "*")))
	run(t, proxy.command(publishArgs...))
	stopAndCheckLog(t, servers[0])
	require.Contains(t, run(t, proxy.command("subscribe", "news", "sport", "--count", "1")), "hello")
	run(t, proxy.command("task", "enqueue", "mail", "senders", "--data", "hello"))

	// With every replica down, the proxy itself responds with an event stream that tells
	// EventSource to retry in 3 s.
	for _, server := range servers {
		server.Kill()
	}
	body, ok := httpGet("http://" + proxy.ip + ":7480/v1/events?channel=news")
	require.True(t, ok)
	require.Equal(t, "retry: 3000\n", body)
}

func startComposeReplicas(t *testing.T) (replicas []*container, servers []*servicetest.Process) {
	var project struct {
		Services map[string]struct {
			Deploy      struct{ Replicas int }
			Environment map[string]string
			Healthcheck struct{ Test []string }
			Secrets     []struct{ Target string }
		}
	}
	config := exec.Command("docker-compose", "--file", "compose/compose.yaml", "config", "--format", "json")
	config.Env = append(os.Environ(), "POSTGRES_PASSWORD=password", "JWT_SECRET="+jwtSecret)
	require.NoError(t, json.Unmarshal([]byte(run(t, config)), &project))
	service, database := project.Services["fanfare"], pgtest.NewDatabase(t)
	for range service.Deploy.Replicas {
		c := newContainer(t)
		for name, value := range service.Environment {
			c.env = append(c.env, name+"="+strings.ReplaceAll(value, "postgres://fanfare@postgres/fanfare", database))
		}
		writeFile(t, c.root+service.Secrets[0].Target, jwtSecret)
		replicas, servers = append(replicas, c), append(servers, servicetest.Launch(t, c.command("serve")))
	}
	for _, c := range replicas {
		c.retryCommand(service.Healthcheck.Test[2:]...) // skips "CMD" and "fanfare"
	}
	return replicas, servers
}

func startComposeProxy(t *testing.T, replicas []*container) *container {
	dns, err := net.ListenPacket("udp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { dns.Close() })
	go serveDNS(dns, replicas)

	proxy := newContainer(t)
	config := strings.NewReplacer("admin off", "admin off\ndefault_bind "+proxy.ip, "refresh ", "resolvers "+dns.LocalAddr().String()+"\nrefresh ").
		Replace(readFile(t, "compose/Caddyfile"))
	caddy := exec.Command("caddy", "run", "--config", writeFile(t, proxy.root+"/Caddyfile", config))
	caddy.Env = []string{"HOME=" + proxy.root}
	servicetest.Launch(t, caddy)
	proxy.retryCommand("health")
	return proxy
}

// serveDNS resolves the service name "fanfare" to the addresses of all replicas, as
// Docker's DNS server does. It runs until conn is closed.
func serveDNS(conn net.PacketConn, replicas []*container) {
	for buffer := make([]byte, 1500); ; {
		var message dnsmessage.Message
		n, client, err := conn.ReadFrom(buffer)
		if err != nil || message.Unpack(buffer[:n]) != nil {
			return
		}
		message.Response, message.Authoritative = true, true
		if q := message.Questions[0]; q.Type == dnsmessage.TypeA && q.Name.String() == "fanfare." {
			for _, c := range replicas {
				message.Answers = append(message.Answers, dnsmessage.Resource{
					Header: dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class},
					Body:   &dnsmessage.AResource{A: netip.MustParseAddr(c.ip).As4()},
				})
			}
		}
		if reply, err := message.Pack(); err == nil {
			_, _ = conn.WriteTo(reply, client)
		}
	}
}
