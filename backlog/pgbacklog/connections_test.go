package pgbacklog

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestConfig_ConnectionsMatchesPools(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	for connections, want := range map[int]int{0: 32, MinConnections: 20, MinConnections + 1: 21} {
		s := openStoreOn(t, Config{URL: url, Connections: connections})
		pooledConns := s.publishPool.conns.Config().MaxConns + s.loadPool.conns.Config().MaxConns + s.pagePool.conns.Config().MaxConns + s.revocationPool.conns.Config().MaxConns
		require.Equal(t, want, int(pooledConns)+listenerConns)
		require.Equal(t, want, s.cfg.maxConnections())
	}
	for n := MinConnections; n <= 1000; n++ {
		cfg := Config{Connections: n}.withDefaults()
		require.Equal(t, n, cfg.maxConnections())
		require.Equal(t, cfg, cfg.withDefaults())
		require.GreaterOrEqual(t, cfg.Lanes, minLanes)
		require.Equal(t, []int{(n - 16) / 4, (n - 16) / 4}, []int{cfg.BatchConns, cfg.PageConns})
		require.Equal(t, n > MinConnections, cfg.pagePoolConns() > cfg.PageConns)
	}
	require.Equal(t, 14, localServerConnections(), "the number in the guides")
}

func TestOpen_WarnsAboutConnectionLimits(t *testing.T) {
	t.Parallel()
	// 67 usable connections are enough for two replicas with 32 connections each, but
	// not for three.
	server := pgtest.Start(t, "max_connections=70", "superuser_reserved_connections=3")
	superuserURL := server.URL("postgres")
	migrate(t, superuserURL, "")
	execute(t, superuserURL, "create role replica login password 'x'; grant usage on schema fanfare to replica;"+
		"grant all on all tables in schema fanfare to replica; grant execute on all functions in schema fanfare to replica")
	replicaRoleURL := withUser(t, superuserURL, "replica", "x")
	// The steps share one server, so a limit that one step sets also applies to later steps.
	for _, step := range []struct {
		sql      string
		url      string
		replicas int
		want     []string // substrings of the warning; nil if none is expected
	}{
		{"", superuserURL, 0, nil},
		{"", superuserURL, 2, nil},
		{"", superuserURL, 3, []string{"replicas=3", "connections_per_replica=32", "needed=96", "allowed=67", "max_connections (70, of which 3 are reserved)", "fewer replicas"}},
		{"", replicaRoleURL, 2, nil},
		{"alter role replica connection limit 40", replicaRoleURL, 1, nil},
		{"", replicaRoleURL, 2, []string{"needed=64", "allowed=40", "the role's CONNECTION LIMIT (40)"}},
		{"alter database postgres connection limit 30", replicaRoleURL, 2, []string{"allowed=30", "the database's CONNECTION LIMIT (30)"}},
		{"", superuserURL, 2, nil}, // superusers are exempt from both CONNECTION LIMIT settings
	} {
		if step.sql != "" {
			execute(t, superuserURL, step.sql)
		}
		var log testenv.Logs
		s, err := Open(t.Context(), Config{URL: step.url, Replicas: step.replicas, Logger: log.Logger()})
		require.NoError(t, err)
		s.Close()
		require.Equal(t, step.want != nil, strings.Contains(log.String(), "connections"))
		for _, part := range step.want {
			require.Contains(t, log.String(), part)
		}
	}
}

// Admit requires nine free connections: four for the caller, and five to leave for other
// clients. The server allows 12 connections, and Admit uses one of them for its check.
// After the test opens three more, only eight are free.
func TestAdmit_KeepsConnectionsFree(t *testing.T) {
	t.Parallel()
	cfg := Config{URL: pgtest.Start(t, "max_connections=12", "superuser_reserved_connections=0").URL("postgres")}
	errOpenCalled := errors.New("open was called")
	open := func(context.Context) error { return errOpenCalled }
	require.ErrorIs(t, Admit(t.Context(), cfg, open), errOpenCalled)
	for range 3 {
		pgtest.Dial(t, cfg.URL)
	}
	require.ErrorIs(t, Admit(t.Context(), cfg, open), backlog.ErrUnavailable)
}
