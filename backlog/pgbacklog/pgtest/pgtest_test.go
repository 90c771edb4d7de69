package pgtest

import (
	"fmt"
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) {
	code := Run(m)
	if err := goleak.Find(); err != nil && code == 0 {
		fmt.Fprintln(os.Stderr, err)
		code = 1
	}
	os.Exit(code)
}

func TestNewDatabase_DroppedAfterTest(t *testing.T) {
	t.Parallel()
	adminURL := NewDatabase(t)
	var sharedDBName, externalDBName string
	t.Run("create", func(t *testing.T) {
		sharedDBName = Dial(t, NewDatabase(t)).Config().Database
		externalDBName = Dial(t, newExternalDatabase(t, adminURL)).Config().Database
	})
	conn := Dial(t, adminURL)
	testenv.Eventually(t, "both databases to be dropped", func() bool {
		return Query[int](t, conn, "select count(*) from pg_database where datname in ($1, $2)", sharedDBName, externalDBName) == 0
	})
}

func TestDefaultSettings_BenchmarksKeepFsync(t *testing.T) {
	require.Contains(t, defaultSettings(t), "fsync=off")
	require.NotContains(t, defaultSettings(&testing.B{}), "fsync=off")
}

func TestServer_RestartAndStandby(t *testing.T) {
	t.Parallel()
	s := Start(t, "max_connections=17")
	url := s.URL("postgres")
	Exec(t, Dial(t, url), "create table saved as select current_setting('max_connections')")
	for _, mode := range []string{"immediate", "fast"} {
		s.Stop(mode)
		require.Error(t, execute(url, "select 1"))
		s.StartAgain()
		require.Equal(t, "17", Query[string](t, Dial(t, url), "table saved"))
	}

	standby := Dial(t, s.Standby().URL("postgres"))
	Exec(t, Dial(t, url), "delete from saved")
	testenv.Eventually(t, "the delete to replicate", func() bool {
		return Query[bool](t, standby, "select count(*) = 0 and pg_is_in_recovery() from saved")
	})
}

func TestServer_RemovedWhenTestProcessIsKilled(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	const childEnv = "PGTEST_CRASH"
	if os.Getenv(childEnv) != "" {
		s := Start(t)
		fmt.Println(s.dir.path, s.URL("postgres"))
		time.Sleep(testenv.Timeout) // killed by the parent
		return
	}
	child := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$")
	child.Env = append(os.Environ(), childEnv+"=1")
	out, err := child.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, child.Start())
	var dir, url string
	_, err = fmt.Fscan(out, &dir, &url)
	require.NoError(t, err)
	require.DirExists(t, dir)
	require.NoError(t, child.Process.Kill())
	_ = child.Wait()
	testenv.Eventually(t, "the directory to be removed", func() bool { return !exists(dir) })
	require.Error(t, execute(url, "select 1"))
}

func TestFreePort_UniqueAndNotEphemeral(t *testing.T) {
	seen := map[int]bool{}
	for range 1000 {
		port, err := freePort()
		require.NoError(t, err)
		require.Less(t, port, firstEphemeralPort)
		require.False(t, seen[port])
		seen[port] = true
	}
}

func TestFindBinDir_InvalidOverride(t *testing.T) {
	t.Setenv(binDirEnv, t.TempDir())
	_, err := findBinDir()
	require.ErrorIs(t, err, errNoBinaries)
}

func execAsync(t *testing.T, conn *pgx.Conn, sql string, args ...any) <-chan error {
	result := make(chan error, 1)
	go func() {
		_, err := conn.Exec(t.Context(), sql, args...)
		result <- err
	}()
	return result
}

func TestProxy_Faults(t *testing.T) {
	t.Parallel()
	url := NewDatabase(t)
	p := Proxy(t, url)
	conn := Dial(t, p.URL(url))
	require.Positive(t, p.BytesToClient())

	for _, direction := range []Direction{ToServer, ToClient, BothWays} {
		p.Blackhole(direction)
		result := execAsync(t, conn, "select 1")
		time.Sleep(100 * time.Millisecond)
		require.Empty(t, result)
		p.Restore()
		require.NoError(t, <-result)
	}

	p.Delay(50 * time.Millisecond)
	start := time.Now()
	Exec(t, conn, "select 1")
	require.GreaterOrEqual(t, time.Since(start), 100*time.Millisecond, "both the request and the response must be delayed")

	p.Refuse()
	require.Error(t, execute(p.URL(url), "select 1"))
	p.Restore()

	for _, disconnect := range []func(){p.Cut, p.Reset} {
		conn := Dial(t, p.URL(url))
		disconnect()
		require.Error(t, conn.Ping(t.Context()))
	}

	p.SetIdleTimeout(100 * time.Millisecond)
	require.Error(t, execute(p.URL(url), "select pg_sleep(30)"))
	testenv.Eventually(t, "all connections to close", func() bool { return p.Connections() == 0 })
}

func TestProxy_HoldReply(t *testing.T) {
	t.Parallel()
	url := NewDatabase(t)
	p := Proxy(t, url)
	conn, observerConn := Dial(t, p.URL(url)), Dial(t, p.URL(url))
	Exec(t, conn, "create table markers (marker text)")
	insertAndHoldReply := func(marker string) <-chan error {
		triggered := p.HoldReply(marker)
		result := execAsync(t, conn, "insert into markers values ($1)", marker)
		<-triggered
		testenv.Eventually(t, "the insert to commit", func() bool {
			return Query[int](t, observerConn, "select count(*) from markers where marker = $1", marker) == 1
		})
		require.Empty(t, result)
		return result
	}
	result := insertAndHoldReply("first")
	p.Restore()
	require.NoError(t, <-result)
	result = insertAndHoldReply("second")
	p.Cut()
	require.Error(t, <-result)
}

// The proxy must recognize the text passed to HoldReply even if the text is split across
// several reads.
func TestProxy_HoldReplyMatchesAcrossReads(t *testing.T) {
	p := &ProxyServer{}
	p.HoldReply("abcd")
	var pair connPair
	for _, chunk := range []string{"xxab", "c", "abcabc", "d"} {
		require.False(t, pair.holdsReply)
		p.matchTrigger(&pair, []byte(chunk))
	}
	require.True(t, pair.holdsReply)
}

func TestHostPort(t *testing.T) {
	for target, want := range map[string]string{
		"127.0.0.1:1":                "127.0.0.1:1",
		"postgres://u@h/d":           "h:5432",
		"postgres://u:p@h:99/d?x=y":  "h:99",
		"postgres://u@[::1]:77/name": "[::1]:77",
	} {
		got, err := hostPort(target)
		require.NoError(t, err)
		require.Equal(t, want, got)
	}
}
