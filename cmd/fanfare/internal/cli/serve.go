package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/sqlitebacklog"
	"github.com/fanfare-io/fanfare/listener"
	"github.com/fanfare-io/fanfare/service"
	"github.com/fanfare-io/fanfare/service/app"
	"github.com/fanfare-io/fanfare/service/auth"
)

// serveOptions are the flags of fanfare serve.
type serveOptions struct {
	storeOptions
	serverOptions
	replicas          int
	connections       int
	listenURL         string
	listenURLSource   string // the flag that listenURL came from
	migrate           string
	grpc              string
	instance          string
	pollInterval      time.Duration
	maxCallAge        time.Duration
	maxSubscriptions  int
	maxFrameBytes     int
	backlog           int64
	backlogSet        bool // only an explicit --backlog changes the stored default
	taskPollInterval  time.Duration
	taskNotify        bool
	taskRetention     time.Duration
	deadTaskRetention time.Duration
}

const (
	// maxSubscriptionLimit is the largest value that --max-subscriptions accepts.
	// It is well above the capacity of one machine.
	maxSubscriptionLimit = 10_000_000
	// minCallAge is the smallest nonzero --max-call-age. With a shorter limit, clients
	// would spend all their time reconnecting.
	minCallAge = time.Second
	// These are the bounds of --poll-interval. A shorter interval adds database load, and a
	// longer interval delays delivery.
	minPollInterval = 100 * time.Millisecond
	maxPollInterval = time.Hour
)

func (p *program) serveCommand() *cobra.Command {
	var o serveOptions
	cmd := &cobra.Command{
		Use:   "serve",
		Short: "Run a Fanfare server",
		Long: `Run a Fanfare server.

By default, streams are stored in the SQLite file fanfare.db in the data
directory. Only one server can use that file at a time. With a PostgreSQL URL in
--store, any number of servers can share one schema. Each server delivers the
frames published through any server or through SQL.

The HTTP port serves the web console, Server-Sent Events, a JSON API (described
at /openapi.json), and the Connect and gRPC-Web protocols. If --http is not set
and the default port is in use, HTTP is disabled.

--tls-cert-file and --tls-key-file enable TLS on the gRPC and HTTP ports. Unix
sockets stay in plaintext.

Without authentication, the server listens only on loopback addresses and Unix
sockets, and refuses requests that a proxy forwards from other machines. Set
--jwt-secret-file, --jwt-public-key-file or --jwt-jwks-url to require tokens and
allow remote clients. gRPC clients on a Unix socket need no token; the socket's
file permissions control access.

If your database or connection pooler does not support LISTEN, use
--poll-interval. Frames are then delayed by up to two intervals, and ephemeral
frames are rejected.

Set OTEL_EXPORTER_OTLP_ENDPOINT to export OpenTelemetry traces. The other standard
OTEL_* variables select the protocol, sampler and service name.

On SIGTERM or SIGINT, the server's health check starts to report NOT_SERVING. The
server keeps serving for --drain-delay, sends each subscriber the position to
resume from, and exits with code 0. On a second signal, it exits immediately.`,
		Example: `  fanfare serve
  fanfare serve --data-dir /var/lib/fanfare --grpc unix:///run/fanfare.sock --http off
  fanfare serve --store postgres://localhost/app
  FANFARE_STORE=postgres://fanfare:secret@db/app fanfare serve --migrate off --replicas 3

  # Query through a transaction pooler, and LISTEN on a direct connection:
  fanfare serve --store postgres://pooler:6432/app --listen-store postgres://db:5432/app

  # Poll if no direct connection is available:
  fanfare serve --store postgres://pooler:6432/app --migrate off --poll-interval 1s`,
		Annotations: map[string]string{daemonAnnotation: "true"},
		Args:        requireNoArgs,
		RunE: withFailureExitCode(func(cmd *cobra.Command, _ []string) error {
			o.auth.envSecret = p.envSecret(cmd, o.auth.configured())
			if err := o.check(cmd.Context(), p.env, cmd.Flags()); err != nil {
				return err
			}
			p.warnEmptySecurityFlags(cmd, &o.serverOptions)
			return p.serve(cmd.Context(), &o)
		}),
	}
	o.addFlags(cmd)
	return cmd
}

func (o *serveOptions) addFlags(cmd *cobra.Command) {
	o.storeOptions.addFlags(cmd)
	o.serverOptions.addFlags(cmd)
	f := cmd.Flags()
	f.IntVar(&o.replicas, "replicas", 1, "number of servers sharing the database, used to check its connection limit at startup (PostgreSQL only)")
	f.IntVar(&o.connections, "store-connections", pgbacklog.DefaultConnections, "maximum database connections (PostgreSQL only)")
	f.StringVar(&o.listenURL, "listen-store", "", "direct database `URL` for LISTEN, if --store points to a connection pooler (PostgreSQL only)")
	f.StringVar(&o.migrate, "migrate", "auto", "schema migration `MODE`: \"auto\" migrates at startup; with \"off\", run \"fanfare migrate\" yourself first (PostgreSQL only)")
	f.StringVar(&o.grpc, "grpc", defaultAddress, "gRPC listen `ADDRESS`: HOST:PORT or unix:///PATH for a Unix socket with file mode 0600")
	f.StringVar(&o.http, "http", defaultHTTPAddress, "HTTP listen `ADDRESS`: HOST:PORT, unix:///PATH, or \"off\" to disable HTTP")
	f.Int64Var(&o.backlog, "backlog", 1000, "number of frames kept for replay per stream; if set, the value is saved in the database as the default for all channels")
	f.IntVar(&o.maxFrameBytes, "max-frame-bytes", 0, "maximum payload size in bytes; if set, the value is saved in the database (default: the saved value, initially 1 MiB)")
	f.DurationVar(&o.pollInterval, "poll-interval", 0, "poll for new frames at this interval instead of using LISTEN (PostgreSQL only)")
	f.DurationVar(&o.maxCallAge, "max-call-age", 0, "maximum lifetime of a streaming RPC, SSE response or gRPC connection (unrelated to frame retention); each ends after about this time, and its client resumes on any replica; PublishPipeline calls are exempt (default: no limit)")
	f.IntVar(&o.maxSubscriptions, "max-subscriptions", app.DefaultMaxSubscriptions, "maximum open streaming RPCs on this server; each subscription in a Session RPC also counts toward the limit")
	f.IntVar(&o.quota.Calls, "quota-calls", app.DefaultQuotaCalls, "maximum concurrent calls, other than subscriptions, per user (JWT subject), unless the user's token allows more")
	f.IntVar(&o.quota.PublishRate, "quota-publish-rate", app.DefaultQuotaPublishRate, "`BYTES` per second that each user (JWT subject) may publish and enqueue, unless the user's token allows more")
	f.DurationVar(&o.taskPollInterval, "task-poll-interval", app.DefaultTaskPollInterval, "how often to poll the store for due tasks, unless the worker sets its own interval")
	f.BoolVar(&o.taskNotify, "task-notify", true, "use LISTEN and NOTIFY to wake workers; with --task-notify=false, tasks enqueued through other servers or SQL are found by polling (PostgreSQL only)")
	f.DurationVar(&o.taskRetention, "task-retention", 0, "how long to keep completed and canceled tasks; if set, the value is saved in the database (default: the saved value, initially 24h)")
	f.DurationVar(&o.deadTaskRetention, "dead-task-retention", 0, "how long to keep dead (permanently failed) tasks; if set, the value is saved in the database (default: the saved value, initially 336h)")
	f.StringVar(&o.instance, "instance", "", "server name in logs and pg_stat_activity (default: HOSTNAME-PID)")
}

// check validates the flags and fills in derived values.
func (o *serveOptions) check(ctx context.Context, env map[string]string, flags *pflag.FlagSet) error {
	o.backlogSet = flags.Changed("backlog")
	if err := o.serverOptions.check(ctx, env, flags); err != nil {
		return err
	}
	if o.signer != nil && !o.auth.configured() {
		// Signed URLs protect only event streams. Without a JWT key, the other APIs would
		// accept unauthenticated requests.
		return usagef("--signed-url-key-file requires %s", jwtKeyFlags)
	}
	if err := o.storeOptions.check(env, flags); err != nil {
		return err
	}
	switch {
	case o.migrate != "auto" && o.migrate != "off":
		return usagef("--migrate must be \"auto\" or \"off\", got %q", o.migrate)
	case o.replicas < 1:
		return usagef("--replicas must be at least 1")
	case o.quota.Calls < 1:
		return usagef("--quota-calls must be at least 1")
	case o.quota.PublishRate < 1:
		return usagef("--quota-publish-rate must be at least 1")
	case o.backlog < 0:
		return usagef("--backlog must not be negative")
	case o.maxFrameBytes != 0 && (o.maxFrameBytes < backlog.MinFrameLimit || o.maxFrameBytes > backlog.MaxBatchBytes):
		return usagef("--max-frame-bytes must be between %d and %d", backlog.MinFrameLimit, backlog.MaxBatchBytes)
	case o.maxCallAge != 0 && o.maxCallAge < minCallAge:
		return usagef("--max-call-age must be at least %s, or 0 for no limit", minCallAge)
	case o.maxSubscriptions < 1 || o.maxSubscriptions > maxSubscriptionLimit:
		return usagef("--max-subscriptions must be between 1 and %d", maxSubscriptionLimit)
	}
	checkStore := o.checkPostgreSQL
	if o.isSQLite() {
		checkStore = o.checkSQLite
	}
	if err := cmp.Or(checkStore(), o.checkTasks(flags)); err != nil {
		return err
	}
	if o.instance == "" {
		o.instance = defaultInstance()
	}
	return o.checkAddresses(ctx)
}

func (o *serveOptions) checkTasks(flags *pflag.FlagSet) error {
	switch {
	case o.taskPollInterval < app.MinTaskPollInterval || o.taskPollInterval > app.MaxTaskPollInterval:
		return usagef("--task-poll-interval must be between %s and %s", app.MinTaskPollInterval, formatDuration(app.MaxTaskPollInterval))
	case flags.Changed("task-retention") && o.taskRetention < time.Second:
		return usagef("--task-retention must be at least 1s")
	case flags.Changed("dead-task-retention") && o.deadTaskRetention < time.Second:
		return usagef("--dead-task-retention must be at least 1s")
	}
	return nil
}

func (o *serveOptions) checkPostgreSQL() error {
	if o.connections < pgbacklog.MinConnections || o.connections > 1000 {
		return usagef("--store-connections must be between %d and 1000", pgbacklog.MinConnections)
	}
	if o.pollInterval != 0 && (o.pollInterval < minPollInterval || o.pollInterval > maxPollInterval) {
		return usagef("--poll-interval must be between %s and %s, or 0 to use LISTEN", minPollInterval, formatDuration(maxPollInterval))
	}
	o.listenURLSource = "--listen-store"
	if o.listenURL == "" {
		o.listenURL, o.listenURLSource = o.store, "--store"
	}
	if err := (pgbacklog.Config{URL: o.listenURL}).Check(); err != nil {
		return usagef("--listen-store: %v", err)
	}
	return nil
}

// checkSQLite validates the flags for the SQLite store. It rejects any flag
// that requires PostgreSQL.
func (o *serveOptions) checkSQLite() error {
	switch {
	case o.replicas > 1:
		return o.requiresPostgreSQLError(fmt.Sprintf("--replicas %d", o.replicas))
	case o.connections != pgbacklog.DefaultConnections:
		return o.requiresPostgreSQLError("--store-connections")
	case o.listenURL != "":
		return o.requiresPostgreSQLError("--listen-store")
	case o.migrate == "off":
		return o.requiresPostgreSQLError("--migrate off")
	case o.pollInterval != 0:
		return o.requiresPostgreSQLError("--poll-interval")
	case !o.taskNotify:
		return o.requiresPostgreSQLError("--task-notify=false")
	}
	return nil
}

func (o *serveOptions) checkAddresses(ctx context.Context) error {
	if err := checkAddress(ctx, "grpc", o.grpc, o.remoteAllowed()); err != nil {
		return err
	}
	if o.http == httpOff {
		return nil
	}
	if err := checkAddress(ctx, "http", o.http, o.remoteAllowed()); err != nil {
		return err
	}
	if o.httpSet && o.http == o.grpc && !strings.HasSuffix(o.http, ":0") {
		return usagef("--grpc and --http must differ, but both are %s", o.http)
	}
	return nil
}

func (p *program) serve(ctx context.Context, o *serveOptions) error {
	return p.runServer(ctx, &o.serverOptions, func(logger *slog.Logger, verifier *auth.Verifier) error {
		if err := o.createDataDir(); err != nil {
			return err
		}
		cfg := o.config(logger, verifier)
		cfg.Service.Version = p.version
		cfg.Service.Database = o.location()
		cfg.TraceProtocol = configureTracing(p.env, logger)
		cfg.OnReady = func(addresses app.Addresses) { fmt.Fprint(p.stdout, o.banner(addresses)) }
		err := app.Serve(ctx, cfg)
		if errors.Is(err, app.ErrOpenSQLite) {
			return o.withDataDirHint(err)
		}
		return err
	})
}

func (o *serveOptions) config(logger *slog.Logger, verifier *auth.Verifier) app.ServeConfig {
	cfg := app.ServeConfig{
		Migrate:     o.migrate == "auto",
		GRPCAddress: o.grpc,
		// Tolerate a conflict on the default HTTP port, so that a second server on the
		// same host can start with just a different --grpc address.
		HTTPOptional: !o.httpSet,
		DrainDelay:   o.drainDelay,
		Monitoring:   o.monitoring,
		Quota:        o.quota,
		Service: service.Config{
			Verifier:           verifier,
			AllowForwarded:     o.allowRemote,
			MaxCallAge:         o.maxCallAge,
			MaxSubscriptions:   o.maxSubscriptions,
			Instance:           o.instance,
			Presence:           o.presence,
			SubscriptionLogger: o.subscriptionLogger,
		},
		Work:    app.WorkConfig{PollInterval: o.taskPollInterval},
		Gateway: o.gatewayConfig(verifier),
		Logger:  logger,
	}
	if o.http != httpOff {
		cfg.HTTPAddress = o.http
	}
	if o.tls.config != nil {
		cfg.Service.Credentials = app.ServerCredentials(o.tls.config, logger)
	}
	var defaultBacklog *int64
	if o.backlogSet {
		defaultBacklog = &o.backlog
	}
	if o.isSQLite() {
		cfg.SQLite = &sqlitebacklog.Config{
			Path: o.path, Backlog: defaultBacklog, MaxFrameBytes: o.maxFrameBytes, Logger: logger,
			TaskRetention: o.taskRetention, DeadTaskRetention: o.deadTaskRetention,
		}
		return cfg
	}
	cfg.PostgreSQL = app.PostgreSQLConfig{
		Store: pgbacklog.Config{
			URL:               o.store,
			Schema:            o.schema,
			Instance:          o.instance,
			Backlog:           defaultBacklog,
			MaxFrameBytes:     o.maxFrameBytes,
			Replicas:          o.replicas,
			Connections:       o.connections,
			DisableTaskNotify: !o.taskNotify,
			TaskRetention:     o.taskRetention,
			DeadTaskRetention: o.deadTaskRetention,
			Logger:            logger,
		},
		Listener:     listener.Config{URL: o.listenURL, URLSource: o.listenURLSource},
		PollInterval: o.pollInterval,
	}
	return cfg
}

// banner returns the startup message. Scripts and tests wait for its last line, and
// docs/guides/testing.md promises the format of the "console on" and "serving on" lines.
func (o *serveOptions) banner(addresses app.Addresses) string {
	var b strings.Builder
	fmt.Fprintf(&b, "data in %s\n", o.location())
	switch {
	case addresses.HTTP != "":
		fmt.Fprintf(&b, "health on %s\nconsole on %s\n", httpURL(addresses.HTTP, "/healthz", o.tls.config != nil), httpURL(addresses.HTTP, "/", o.tls.config != nil))
	case o.http != httpOff:
		fmt.Fprintf(&b, "HTTP disabled: %s is in use; use --http to choose another address\n", o.http)
	}
	clientFlags := ""
	if addresses.GRPC != defaultAddress {
		clientFlags = " --server " + backlog.ShellQuote(addresses.GRPC)
	}
	if o.tls.config != nil {
		clientFlags += " --tls"
	}
	fmt.Fprintf(&b, "serving on %s; try: fanfare subscribe chat/messages lobby%s\n", addresses.GRPC, clientFlags)
	return b.String()
}

func defaultInstance() string {
	host, err := os.Hostname()
	if err != nil {
		host = "unknown"
	}
	return host + "-" + strconv.Itoa(os.Getpid())
}
