//go:build compat

package compat

import (
	"encoding/json"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// TestRollingUpgrade follows the upgrade steps in docs/operations/deployment.md under load.
func TestRollingUpgrade(t *testing.T) {
	const framesPerStep = 40
	oldBinary, newBinary := testenv.Build(t, "cmd/fanfare"), buildNextVersion(t)
	server := pgtest.Start(t)
	freshURL, upgradedURL := server.NewDatabase(t), server.NewDatabase(t)
	pgtest.Exec(t, pgtest.Dial(t, freshURL), "create role shop") // an application role that does not own the schema
	installSchema(t, newBinary, freshURL)
	installSchema(t, oldBinary, upgradedURL)
	require.Less(t, schemaVersion(t, upgradedURL), schemaVersion(t, freshURL))

	replicas := &replicaPair{t: t, url: upgradedURL}
	replicas.replace(0, oldBinary)
	replicas.replace(1, oldBinary)
	ownerConn, shopConn := pgtest.Dial(t, upgradedURL), pgtest.Dial(t, upgradedURL)
	pgtest.Exec(t, shopConn, "set role shop")
	traffic := servicetest.StartTraffic(t, replicas.client)
	traffic.AddUnkeyedPublishers()
	traffic.AddSQLPublisher(ownerConn)
	traffic.AddSQLPublisher(shopConn)
	traffic.AwaitEachPublisher(framesPerStep)

	for _, step := range []struct {
		name string
		run  func()
	}{
		{"migrate", func() { commandOutput(t, fanfareCommand(newBinary, "migrate", "--store", upgradedURL)) }},
		{"upgrade the first replica", func() { replicas.replace(0, newBinary) }},
		{"restart the old binary on the new schema", func() { replicas.replace(1, oldBinary) }},
		{"upgrade the second replica", func() { replicas.replace(1, newBinary) }},
	} {
		t.Logf("after %d frames: %s", traffic.Acknowledged(), step.name)
		step.run()
		traffic.AwaitEachPublisher(framesPerStep)
	}
	traffic.Finish()
	replicas.stop(0)
	replicas.stop(1)
	require.Equal(t, dumpSchema(t, server, freshURL), dumpSchema(t, server, upgradedURL))
}

// buildNextVersion returns the path of a fanfare binary whose schema has one more migration.
// That version adds a table, a column to streams and a parameter to fanfare.publish.
func buildNextVersion(t *testing.T) string {
	dir, sqlDir := t.TempDir(), filepath.Join(testenv.Root(t), "backlog", "pgbacklog")
	const apiFile = "functions/70_stream_api.sql"
	api, err := os.ReadFile(filepath.Join(sqlDir, apiFile))
	require.NoError(t, err)
	replacements := map[string]string{}
	for name, text := range map[string][]byte{
		"migrations/9999_next.sql": []byte("alter table streams add column next int; create table next (id int);"),
		apiFile:                    regexp.MustCompile(`function publish\([^)]*`).ReplaceAll(api, []byte("$0, next int default 0")),
	} {
		file := filepath.Join(dir, filepath.Base(name))
		require.NoError(t, os.WriteFile(file, text, 0o600))
		replacements[filepath.Join(sqlDir, name)] = file
	}
	overlay, err := json.Marshal(map[string]any{"Replace": replacements})
	require.NoError(t, err)
	overlayFile, binary := filepath.Join(dir, "overlay.json"), filepath.Join(dir, "fanfare-next")
	require.NoError(t, os.WriteFile(overlayFile, overlay, 0o600))
	commandOutput(t, exec.Command("go", "build", "-C", testenv.Root(t), "-overlay", overlayFile, "-o", binary, "./cmd/fanfare"))
	return binary
}

func commandOutput(t *testing.T, cmd *exec.Cmd) string {
	t.Helper()
	var stderr strings.Builder
	cmd.Stderr = &stderr
	stdout, err := cmd.Output()
	require.NoError(t, err, "%s: %s", cmd, stderr.String())
	return strings.TrimSpace(string(stdout))
}

// fanfareCommand returns a command that inherits no settings from the environment.
func fanfareCommand(binary string, args ...string) *exec.Cmd {
	cmd := exec.Command(binary, args...)
	cmd.Env = []string{}
	return cmd
}

// installSchema migrates an empty database and allows the application role "shop" to publish.
func installSchema(t *testing.T, binary, url string) {
	commandOutput(t, fanfareCommand(binary, "migrate", "--store", url))
	pgtest.Exec(t, pgtest.Dial(t, url), `grant usage on schema fanfare to shop;
		grant execute on function fanfare.publish, fanfare.publish_bytes to shop`)
}

func schemaVersion(t *testing.T, url string) int {
	return pgtest.Query[int](t, pgtest.Dial(t, url), "select version from fanfare.fanfare_version")
}

// dumpSchema returns all definitions, owners and privileges. An upgrade renames outdated
// functions to *_obsolete so that calls in progress can finish. A fresh schema has no such
// functions, so dumpSchema drops them first.
func dumpSchema(t *testing.T, server *pgtest.Server, url string) string {
	conn := pgtest.Dial(t, url)
	for _, function := range pgtest.Query[[]string](t, conn, "select array(select oid::regprocedure::text from pg_proc where proname ~ '_obsolete$')") {
		pgtest.Exec(t, conn, "drop function "+function)
	}
	version := pgtest.Query[string](t, conn, `select concat_ws(E'\n', version, oldest_binary, settings, relations,
		array(select f from unnest(functions) f where f not like '%_obsolete(%')) from fanfare.fanfare_version, fanfare.settings`)
	file := filepath.Join(t.TempDir(), "schema.sql")
	server.RunClient(t, "pg_dump", "--schema-only", "--exclude-table", "fanfare.fanfare_version", "--file", file, url)
	dump, err := os.ReadFile(file)
	require.NoError(t, err)
	// Remove pg_dump's \restrict and \unrestrict lines, whose random key differs in every dump.
	return regexp.MustCompile(`(?m)^\\(un)?restrict .*$`).ReplaceAllString(string(dump), "") + version
}

// replicaPair runs two server processes on one database.
type replicaPair struct {
	t         *testing.T
	url       string
	processes [2]*servicetest.Process
	conns     [2]atomic.Pointer[grpc.ClientConn]
}

// client returns a client of a random replica, which may be draining or stopped.
func (r *replicaPair) client() fanfarev1.FanfareServiceClient {
	return fanfarev1.NewFanfareServiceClient(r.conns[rand.N(len(r.conns))].Load())
}

// replace stops replica i if it is running, and starts binary in its place.
func (r *replicaPair) replace(i int, binary string) {
	if r.processes[i] != nil {
		r.stop(i)
	}
	r.processes[i] = servicetest.Launch(r.t, fanfareCommand(binary, "serve", "--store", r.url, "--migrate", "off",
		"--grpc", "127.0.0.1:0", "--http", "off", "--drain-delay", "0", "--backlog", "1000000000"))
	address, err := r.processes[i].AwaitReady(r.t.Context())
	require.NoError(r.t, err)
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(r.t, err)
	r.t.Cleanup(func() { conn.Close() })
	r.conns[i].Store(conn)
}

// stop drains replica i and checks that it logged no errors.
func (r *replicaPair) stop(i int) {
	p := r.processes[i]
	require.NoError(r.t, p.Signal(syscall.SIGTERM))
	require.NoError(r.t, p.AwaitExit(r.t.Context()))
	assert.Empty(r.t, p.Stderr.Lines("level=ERROR"))
}
