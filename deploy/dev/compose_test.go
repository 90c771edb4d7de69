//go:build deploy

package dev_test

import (
	"encoding/json"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/haproxytest"
)

func TestCompose(t *testing.T) {
	t.Parallel()
	replicas, servers := startComposeReplicas(t)
	require.Len(t, replicas, 3)
	proxy := haproxytest.Start(t, replicas[0].ip, replicas[1].ip, replicas[2].ip)
	proxy.AwaitUp(t, len(replicas), "grpc")
	client := newContainer(t)
	client.env = append(client.env, "FANFARE_SERVER="+proxy.GRPC)

	publishArgs := []string{"publish", "news", "sport", "--data", "hello"}
	require.Error(t, client.command(publishArgs...).Run(), "a token must be required")
	client.env = append(client.env, "FANFARE_TOKEN="+run(t, replicas[0].command("token", "--publish", "*", "--subscribe", "*", "--enqueue", "*")))
	run(t, client.command(publishArgs...))
	require.Contains(t, run(t, client.command("subscribe", "news", "sport", "--count", "1")), "hello")
	run(t, client.command("task", "enqueue", "mail", "senders", "--data", "hello"))
	stopAndCheckLog(t, servers[0])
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
