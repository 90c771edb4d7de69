package servicetest

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/sqlitebacklog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/listener"
	"github.com/fanfare-io/fanfare/service"
	"github.com/fanfare-io/fanfare/service/internal/hub"
	"github.com/fanfare-io/fanfare/service/internal/replica"
	"github.com/fanfare-io/fanfare/service/internal/work"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const sqlitePrefix = "sqlite:"

// Config configures a test replica. The zero value selects the production defaults.
type Config struct {
	// Backlog, if not nil, sets the store's default backlog size in frames.
	Backlog *int64
	// JanitorInterval is the time between the store's background cleanup passes.
	JanitorInterval time.Duration
	// Logger receives the logs of all components. By default they are discarded.
	Logger *slog.Logger

	// ListenURL and MigrateURL are the PostgreSQL URLs for LISTEN and for migrations. Both
	// default to the store URL.
	ListenURL, MigrateURL string
	// PollInterval, if positive, makes a PostgreSQL replica poll instead of using LISTEN.
	PollInterval time.Duration
	// OutboxPollInterval is how often the replica polls the outbox table while the table is
	// empty. The SQL function fanfare.send queues frames in that table.
	OutboxPollInterval time.Duration
	// WrapStore, if not nil, may replace the store's Backend and Bus to inject faults.
	WrapStore func(*replica.Store)

	Hub        hub.Config
	Service    service.Config
	Work       work.Config
	PostgreSQL pgbacklog.Config
	Listener   listener.Config
	SQLite     sqlitebacklog.Config
}

var instanceCounter atomic.Int64

// Replica is an in-process server on a loopback port, with a connected client.
type Replica struct {
	*replica.Replica
	// Instance identifies the replica's connections in pg_stat_activity.
	Instance string
	Addr     string
	Store    backlog.Store
	Bus      hub.Bus
	// Listener and ListenerBus are nil unless the replica uses LISTEN.
	Listener    *listener.Listener
	ListenerBus *listener.Bus
	// Conn is the connection that Client and TaskClient use.
	Conn       *grpc.ClientConn
	Client     fanfarev1.FanfareServiceClient
	TaskClient fanfarev1.TaskServiceClient

	stopOnce sync.Once
}

// Start migrates the store at storeURL (postgres://..., sqlite:PATH or sqlite::memory:),
// starts a replica that uses the store, and waits until the replica is ready. The replica
// stops when the test ends.
func Start(t testing.TB, storeURL string, options ...func(*Config)) *Replica {
	t.Helper()
	var cfg Config
	for _, option := range options {
		option(&cfg)
	}
	// Clients resume after a recovered panic, so only the log shows it.
	var errorLog testenv.Logs
	cfg.Logger = slog.New(slog.NewMultiHandler(cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler)).Handler(),
		slog.NewTextHandler(&errorLog, &slog.HandlerOptions{Level: slog.LevelError})))
	t.Cleanup(func() { assert.Empty(t, errorLog.Lines("panic"), "the replica recovered from a panic") })
	ctx, cancel := context.WithTimeout(context.Background(), testenv.Timeout)
	defer cancel()

	lis, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	r := &Replica{Instance: fmt.Sprintf("test-%d", instanceCounter.Add(1)), Addr: lis.Addr().String()}
	r.Conn, err = r.Connect()
	require.NoError(t, err)
	r.Client = fanfarev1.NewFanfareServiceClient(r.Conn)
	r.TaskClient = fanfarev1.NewTaskServiceClient(r.Conn)

	store, err := openStore(ctx, storeURL, r.Instance, cfg)
	require.NoError(t, err, "open store")
	r.Store, r.Bus, r.Listener = store.Backend, store.Bus, store.Listener
	r.ListenerBus, _ = store.Bus.(*listener.Bus)
	if cfg.WrapStore != nil {
		cfg.WrapStore(store)
	}
	r.Replica = replica.Start(store, replica.Config{Hub: cfg.Hub, Service: cfg.Service, Work: cfg.Work, Logger: cfg.Logger})
	r.Serve(lis)
	t.Cleanup(func() { assert.NoError(t, r.Stop(), "replica %s", r.Instance) })
	_, err = r.Bus.Ensure(ctx)
	require.NoError(t, err, "replica %s is not listening", r.Instance)
	if cfg.Service.Verifier != nil || cfg.Service.Revocations != nil {
		testenv.Eventually(t, "revocations are loaded", func() bool { return !r.Server.Revocations().Stale(time.Now()) })
	}
	return r
}

func openStore(ctx context.Context, url, instance string, cfg Config) (*replica.Store, error) {
	if path, ok := strings.CutPrefix(url, sqlitePrefix); ok {
		cfg.SQLite.Path, cfg.SQLite.Logger = path, cfg.Logger
		cfg.SQLite.Backlog, cfg.SQLite.JanitorInterval = cfg.Backlog, cfg.JanitorInterval
		backend, err := sqlitebacklog.Open(ctx, cfg.SQLite)
		if err != nil {
			return nil, err
		}
		return replica.NewSQLiteStore(backend, backend.Bus()), nil
	}
	pg := cfg.PostgreSQL
	pg.URL, pg.Schema = url, cmp.Or(pg.Schema, pgbacklog.DefaultSchema)
	pg.Instance, pg.Logger = instance, cfg.Logger
	pg.Backlog, pg.JanitorInterval = cfg.Backlog, cfg.JanitorInterval
	if err := pgbacklog.Migrate(ctx, cmp.Or(cfg.MigrateURL, url), pg.Schema, cfg.Logger); err != nil {
		return nil, err
	}
	cfg.Listener.URL = cfg.ListenURL
	return replica.NewPostgreSQLStore(ctx, replica.PostgreSQLConfig{Store: pg, Listener: cfg.Listener, PollInterval: cfg.PollInterval, OutboxPollInterval: cfg.OutboxPollInterval})
}

// Connect returns a new connection to the replica. The caller must close it.
func (r *Replica) Connect() (*grpc.ClientConn, error) {
	return grpc.NewClient(r.Addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
}

// Stop stops the replica without a graceful shutdown, so clients see a crash. If a component
// of the replica has failed, Stop returns the first such error. Later calls return nil.
// Once Stop has returned, another replica can open the store.
func (r *Replica) Stop() (err error) {
	r.stopOnce.Do(func() {
		// A process that crashes cannot report that its members have left.
		r.Server.Presence().Drain()
		r.Replica.Stop()
		_ = r.Conn.Close()
		select {
		case err = <-r.Failed():
		default:
		}
	})
	return err
}
