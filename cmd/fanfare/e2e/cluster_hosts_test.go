//go:build e2e && cluster

package e2e

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Each host has its own network namespace. The test and its task workers run on the host
// "client", which also has the bridge that connects all hosts.
var (
	databaseHosts = []string{"db1", "db2", "db3"}
	replicaHosts  = []string{"replica1", "replica2", "replica3"}
	clusterHosts  = slices.Concat([]string{"client", "etcd", "haproxy", "edge"}, databaseHosts, replicaHosts)
)

const (
	proxyURL = "postgres://postgres:secret@haproxy/postgres?sslmode=disable"
	// directURL is for directReplica, which finds the primary without HAProxy.
	directURL     = "postgres://postgres:secret@db1,db2,db3/postgres?sslmode=disable&connect_timeout=1&tcp_user_timeout=3000"
	directReplica = "replica3"
)

func hostIP(host string) string { return fmt.Sprint("10.0.0.", 1+slices.Index(clusterHosts, host)) }

// cluster is the hosts of one test and the processes on them.
type cluster struct {
	*chaosRun
	dir     string
	patroni map[string]*servicetest.Process
	// heal lists the ip commands that end the current partitions.
	heal []string
}

func (c *cluster) ip(format string, args ...any) {
	out, err := exec.Command("ip", strings.Fields(fmt.Sprintf(format, args...))...).CombinedOutput()
	require.NoError(c.t, err, "ip %s: %s", fmt.Sprintf(format, args...), out)
}

// requireNamespaces keeps the test from changing the machine's own network and mounts.
func requireNamespaces(t *testing.T) {
	interfaces, err := net.Interfaces()
	require.NoError(t, err)
	isUp := func(i net.Interface) bool { return i.Flags&net.FlagUp != 0 }
	require.True(t, os.Getppid() == 1 && !slices.ContainsFunc(interfaces, isUp), `run this test with "make test-cluster"`)
	for _, program := range []string{"ip", "etcd", "patroni", "haproxy"} {
		_, err := exec.LookPath(program)
		require.NoError(t, err, `delete .tools/cluster, so that "make test-cluster" unpacks the packages again`)
	}
}

func (c *cluster) createNetwork() {
	c.ip("link set lo up")
	c.ip("link add bridge0 type bridge")
	c.t.Cleanup(func() { c.ip("link delete bridge0") })
	c.ip("address add %s/24 dev bridge0", hostIP("client"))
	c.ip("link set bridge0 up")
	names := "127.0.0.1 localhost\n"
	for _, host := range clusterHosts[1:] {
		names += hostIP(host) + " " + host + "\n"
		c.ip("netns add %s", host)
		c.ip("link add name %s up master bridge0 type veth peer name eth0 netns %[1]s", host)
		c.t.Cleanup(func() {
			c.ip("link delete dev %s", host)
			c.ip("netns delete %s", host)
		})
		c.ip("-n %s address add %s/24 dev eth0", host, hostIP(host))
		c.ip("-n %s link set eth0 up", host)
		c.ip("-n %s link set lo up", host)
	}
	hostsFile := filepath.Join(c.dir, "hosts")
	require.NoError(c.t, os.WriteFile(hostsFile, []byte(names), 0o644))
	require.NoError(c.t, exec.Command("mount", "--bind", hostsFile, "/etc/hosts").Run())
}

// partition silently drops all packets between host and each of the others, until reconnect
// is called. It points both sides' ARP entries at a MAC address that no host has. A blackhole
// route would instead report an error to the sender.
func (c *cluster) partition(host string, others ...string) {
	drop := func(from, to string) {
		entry := fmt.Sprintf("-n %s neighbor %%s %s dev eth0", from, hostIP(to))
		if heal := fmt.Sprintf(entry, "delete"); from != "client" && !slices.Contains(c.heal, heal) {
			c.ip(entry+" lladdr 02:00:00:00:00:00 nud permanent", "replace")
			c.heal = append(c.heal, heal)
		}
	}
	for _, other := range others {
		if other != host {
			drop(host, other)
			drop(other, host)
		}
	}
}

func (c *cluster) reconnect() {
	for _, command := range c.heal {
		c.ip("%s", command)
	}
	c.heal = nil
}

// launch runs cmd on a host until the test ends.
func (c *cluster) launch(host string, cmd *exec.Cmd) *servicetest.Process {
	ip := exec.Command("ip", append([]string{"netns", "exec", host}, cmd.Args...)...)
	cmd.Path, cmd.Args, cmd.Dir = ip.Path, ip.Args, c.dir
	return servicetest.Launch(c.t, cmd)
}

func (c *cluster) configFile(name string) string {
	return filepath.Join(testenv.Root(c.t), "deploy/cluster", name)
}

// startDatabase sets the replication mode before Patroni starts. If it changed while a standby
// was starting, that standby could stay synchronous after its promotion.
func (c *cluster) startDatabase(synchronous bool) {
	config, err := os.ReadFile(c.configFile("patroni.yml"))
	require.NoError(c.t, err)
	config = regexp.MustCompile(`(synchronous_mode\w*): true`).ReplaceAll(config, fmt.Appendf(nil, "$1: %t", synchronous))
	require.NoError(c.t, os.WriteFile(filepath.Join(c.dir, "patroni.yml"), config, 0o644))
	c.launch("etcd", exec.Command("etcd", "--listen-client-urls", "http://0.0.0.0:2379", "--advertise-client-urls", "http://etcd:2379"))
	c.launch("haproxy", exec.Command("haproxy", "-db", "-f", c.configFile("haproxy.cfg")))
	for _, host := range databaseHosts {
		c.startPatroni(host)
	}
}

// startPatroni runs Patroni as an unprivileged user in a new PID namespace, so that killing
// the process also kills PostgreSQL.
func (c *cluster) startPatroni(host string) {
	home := filepath.Join(c.dir, host)
	require.NoError(c.t, os.MkdirAll(home, 0o700))
	cmd := exec.Command("unshare", "--map-user=65534", "--map-group=65534", "--pid", "--kill-child", "--mount-proc", "patroni", "patroni.yml")
	cmd.Env = append(os.Environ(), "HOME="+home, "TZ=UTC", "LC_ALL=C",
		"PATRONI_NAME="+host, "PATRONI_ETCD3_HOSTS=etcd:2379",
		"PATRONI_RESTAPI_CONNECT_ADDRESS="+host+":8008", "PATRONI_POSTGRESQL_CONNECT_ADDRESS="+host+":5432",
		"PATRONI_POSTGRESQL_DATA_DIR="+home+"/data", "PATRONI_POSTGRESQL_BIN_DIR="+os.Getenv("FANFARE_TEST_POSTGRES_BIN"),
		"PATRONI_SUPERUSER_USERNAME=postgres", "PATRONI_SUPERUSER_PASSWORD=secret",
		"PATRONI_REPLICATION_USERNAME=replicator", "PATRONI_REPLICATION_PASSWORD=secret",
		"PATRONI_RESTAPI_USERNAME=admin", "PATRONI_RESTAPI_PASSWORD=secret")
	c.patroni[host] = c.launch(host, cmd)
}

// startFanfare starts the replicas and the edge, and returns the replicas' addresses.
func (c *cluster) startFanfare() (addresses []string) {
	start := func(host string, args ...string) *servicetest.Process {
		cmd, err := testBinaryCommand(c.t, roleFanfare, append(args, "--insecure-allow-remote", "--presence-grace", "2s")...)
		require.NoError(c.t, err)
		return c.launch(host, cmd)
	}
	for _, host := range replicaHosts {
		url := proxyURL
		if host == directReplica {
			url = directURL
		}
		p := start(host, "serve", "--store", url, "--grpc", "0.0.0.0:7420", "--http", "off", "--replicas", "3", "--backlog", "1000000000", "--instance", host)
		awaitReady(c.t, p)
		r := &chaosReplica{name: host, current: p, processes: []*servicetest.Process{p}}
		address := hostIP(host) + ":7420"
		r.dial(c.t, address)
		c.replicas, addresses = append(c.replicas, r), append(addresses, address)
	}
	start("edge", "edge", "--http", "0.0.0.0:7480", "--server", addresses[0], "--server", addresses[1], "--server", addresses[2])
	return addresses
}

// clusterHTTP ignores proxy variables and keeps no idle connections.
var clusterHTTP = &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}

// callPatroni calls a node's REST API and reports whether it answered 200.
func (c *cluster) callPatroni(host, method, path, body string) bool {
	ctx, cancel := context.WithTimeout(c.ctx, 30*time.Second)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, method, "http://admin:secret@"+host+":8008"+path, strings.NewReader(body))
	require.NoError(c.t, err)
	response, err := clusterHTTP.Do(request)
	if err != nil {
		return false
	}
	defer response.Body.Close()
	_, _ = io.Copy(io.Discard, response.Body)
	return response.StatusCode == http.StatusOK
}

// poll waits for a condition that is too expensive for await's short interval.
func (c *cluster) poll(description string, condition func() bool) {
	require.NoError(c.t, c.await(description, func() bool {
		c.sleep(250 * time.Millisecond)
		return condition()
	}))
}

// awaitStandbys waits until two standbys are streaming and Patroni could promote one of them.
// It returns the primary.
func (c *cluster) awaitStandbys(synchronous bool) (primary string) {
	const standbysSQL = `select host(inet_server_addr()), min(application_name) filter (where (sync_state = 'sync') = $1)
		from pg_stat_replication where state = 'streaming' having count(*) = 2 and bool_or(sync_state = 'sync') = $1`
	c.poll("two streaming standbys", func() bool {
		ctx, cancel := context.WithTimeout(c.ctx, 5*time.Second)
		defer cancel()
		conn, err := pgx.Connect(ctx, c.db.URL)
		if err != nil {
			return false
		}
		defer conn.Close(ctx)
		var address, standby string
		if conn.QueryRow(ctx, standbysSQL, synchronous).Scan(&address, &standby) != nil {
			return false
		}
		primary = clusterHosts[slices.IndexFunc(clusterHosts, func(host string) bool { return hostIP(host) == address })]
		return c.callPatroni(standby, "GET", map[bool]string{false: "/async", true: "/sync"}[synchronous], "")
	})
	return primary
}

// promotedPattern matches the log line with which PostgreSQL starts to accept writes.
var promotedPattern = regexp.MustCompile(`(\S+ \S+) UTC \[\d+\] LOG:  database system is ready to accept connections`)

// awaitPromotion waits for a promotion after since, and returns the time that PostgreSQL logged.
func (c *cluster) awaitPromotion(since time.Time) (promoted time.Time) {
	c.poll("a promotion", func() bool {
		for _, p := range c.patroni {
			for _, match := range promotedPattern.FindAllStringSubmatch(p.Log(), -1) {
				if promoted, _ = time.Parse(time.DateTime, match[1]); promoted.After(since) {
					return true
				}
			}
		}
		return false
	})
	return promoted
}
