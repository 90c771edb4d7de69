package integration

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
	"github.com/fanfare-io/fanfare/service/servicetest/tlstest"
)

// startWithPassword starts a server whose role "app" needs a password for the database "app".
func startWithPassword(t *testing.T, password string, settings ...string) (server *pgtest.Server, port string) {
	server = pgtest.Start(t, settings...)
	admin := pgtest.Dial(t, server.URL("postgres"))
	pgtest.Exec(t, admin, "create role app superuser login password '"+password+"'")
	pgtest.Exec(t, admin, "create database app")
	require.NoError(t, os.WriteFile(pgtest.Query[string](t, admin, "show hba_file"), []byte("host all all all scram-sha-256\nlocal all all scram-sha-256\n"), 0o600))
	pgtest.Exec(t, admin, "select pg_reload_conf()")
	testenv.Eventually(t, "the server to require a password", func() bool {
		conn, err := pgx.Connect(t.Context(), server.URL("postgres"))
		return err != nil || conn.Close(t.Context()) != nil
	})
	return server, pgtest.Query[string](t, admin, "show port")
}

func writeFile(t *testing.T, contents string) string {
	path := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(path, []byte(contents), 0o600))
	return path
}

func TestPasswordFile_AgreesWithLibpq(t *testing.T) {
	parallel(t)
	dir := filepath.Dir(servicetest.SocketPath(t))
	require.NoError(t, os.Chmod(dir, 0o777)) // PostgreSQL may run as another user
	server, port := startWithPassword(t, "right", "unix_socket_directories="+dir)
	expand := strings.NewReplacer("PORT", port, "DIR", dir).Replace
	for _, c := range []struct {
		name, url, lines, env string
		connects              bool
	}{
		{"second host", "127.0.0.1:1,localhost:PORT/app?", "127.0.0.1:*:*:*:wrong\nlocalhost:*:*:*:right", "", true},
		{"second port", "localhost:1,localhost:PORT/app?", "*:1:*:*:wrong\n*:PORT:*:*:right", "", true},
		{"first host", "localhost:PORT,127.0.0.1:1/app?", "127.0.0.1:*:*:*:wrong\nlocalhost:*:*:*:right", "", true},
		{"only another host's password", "127.0.0.1:1,localhost:PORT/app?", "127.0.0.1:*:*:*:right", "", false},
		{"no database", "localhost:PORT?", "localhost:*:app:app:right", "", true},
		{"socket directory", "/app?host=DIR&port=PORT&", "localhost:*:*:*:wrong\nDIR:*:*:*:right", "", true},
		{"socket as second host", "/app?host=localhost,DIR&port=1,PORT&", "DIR:*:*:*:right\n*:*:*:*:wrong", "", true},
		{"CRLF and a comment", "localhost:PORT/app?", "# comment\r\n\r\n*:*:*:*:right\r", "", true},
		{"password in the URL", "127.0.0.1:1,localhost:PORT/app?password=right&", "*:*:*:*:wrong", "", true},
		{"password in the environment", "localhost:PORT/app?", "*:*:*:*:wrong", "PGPASSWORD=right", true},
		{"password in the service", "localhost:PORT/app?service=s&", "*:*:*:*:wrong", "PGSERVICEFILE=" + writeFile(t, "[s]\npassword=right\n"), true},
		{"file in the service", "localhost:PORT?service=s&", "*:*:*:*:wrong", "PGSERVICEFILE=" + writeFile(t, "[s]\npassfile="+writeFile(t, "*:*:app:*:right\n")+"\n"), true},
		{"file in the URL", "localhost:PORT?passfile=" + writeFile(t, "*:*:app:*:right\n") + "&", "*:*:*:*:wrong", "", true},
	} {
		url := "postgres://app@" + expand(c.url) + "sslmode=disable"
		env := strings.Fields("PGPASSFILE=" + writeFile(t, expand(c.lines)+"\n") + " " + c.env)
		for _, cmd := range []*exec.Cmd{
			exec.Command(filepath.Join(server.BinDir(), "psql"), "-Xw", "-c", "select 1", url), servicetest.Command(t, "migrate", "--store", url),
		} {
			cmd.Env = append(cmd.Environ(), env...)
			output, err := cmd.CombinedOutput()
			require.Equal(t, c.connects, err == nil, "%s: %s: %s", c.name, cmd, output)
		}
	}
}

// The second server stands for a promoted standby that needs another password, as with IAM tokens.
func TestPasswordFile_FailsOver(t *testing.T) {
	parallel(t)
	first, firstPort := startWithPassword(t, "first")
	passfile := writeFile(t, "\ufefflocalhost:*:*:*:second\r\n127.0.0.1:*:*:*:first\r\n")
	_, secondPort := startWithPassword(t, "second")
	url := func(hosts string) string {
		return "postgres://app@" + hosts + "/app?sslmode=disable&passfile=" + passfile
	}
	require.NoError(t, servicetest.Command(t, "migrate", "--store", url("localhost:"+secondPort)+"&password=second").Run())
	_, address := servicetest.Serve(t, "--store", url(fmt.Sprintf("127.0.0.1:%s,localhost:%s", firstPort, secondPort)))

	first.Stop("immediate")
	testenv.Eventually(t, "a publish to reach the second server", func() bool {
		return servicetest.Command(t, "publish", "c", "s", "--data", "x", "--server", address).Run() == nil
	})
	testenv.Eventually(t, "a subscription to start", func() bool {
		return servicetest.Command(t, "subscribe", "c", "s", "--count", "1", "--server", address).Run() == nil
	})
}

func TestDatabaseFiles_ByteOrderMarkIsNamed(t *testing.T) {
	parallel(t)
	ca, err := os.ReadFile(tlstest.New(t).CA)
	require.NoError(t, err)
	for parameters, contents := range map[string]string{"sslrootcert=": string(ca) + "\ufeff" + string(ca), "service=s&servicefile=": "\ufeff[s]\n"} {
		output, err := servicetest.Command(t, "migrate", "--store", "postgres://127.0.0.1:1/app?"+parameters+writeFile(t, contents)).CombinedOutput()
		require.Error(t, err)
		require.Contains(t, string(output), "byte order mark")
	}
}
