package pgbacklog

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgurl"
	"github.com/fanfare-io/fanfare/backlog/searchpath"
)

// DefaultSchema is the schema used when none is configured.
const DefaultSchema = "fanfare"

// The LISTEN/NOTIFY channel for frames is labeled notifyChannelPrefix plus the schema
// name. The public channel for tasks has that label as its name, followed by notifyChannelTasksSuffix.
const (
	notifyChannelPrefix      = "fanfare_"
	notifyChannelTasksSuffix = "_tasks"
)

// maxIdentifierBytes is PostgreSQL's limit on the length of a name (NAMEDATALEN-1). LISTEN
// silently truncates a longer name, while pg_notify rejects it.
const maxIdentifierBytes = 63

// Config configures a Store. URL is required; other zero values select the defaults.
type Config struct {
	// URL is a PostgreSQL connection URL or keyword/value string. It may point to a
	// transaction pooler, because the store keeps no session state. By default, the store
	// uses named prepared statements only when there is no pooler. To override this, set
	// default_query_exec_mode in the URL: cache_statement enables named prepared
	// statements, and any other mode disables them. As in libpq, tcp_user_timeout closes a
	// connection whose host has not responded for that many milliseconds (Linux only).
	URL string
	// Schema holds the tables and functions; default "fanfare". The name is quoted, so
	// it is case-sensitive. It may have at most 49 bytes.
	Schema string
	// Instance optionally identifies the replica in pg_stat_activity.
	Instance string
	// Replicas is how many replicas share the database; default 1. Open logs a warning if
	// that many replicas with this configuration could exceed the server's connection
	// limit.
	Replicas int
	// Logger receives startup warnings and background failures; default slog.Default().
	Logger *slog.Logger
	// OnGroupCommit, if not nil, receives the number of frames in each group commit. It
	// must not block.
	OnGroupCommit func(frames int)

	// loops is set by Open.
	loops *backlog.Loops

	// Backlog, if not nil, sets the number of replayable frames in the schema's default
	// policy. The value is stored in the database and affects all replicas and SQL
	// publishers. Nil keeps the stored value.
	Backlog *int64
	// MaxFrameBytes bounds a payload, and must be between 4 KiB and 4 MiB. Like Backlog, it is
	// stored in the database, where it applies to SQL publishers and to stores that are opened
	// later. Zero keeps the stored value, initially backlog.DefaultMaxFrameBytes.
	MaxFrameBytes int

	// MaxQueuedFrames and MaxQueuedBytes limit unfinished writes. Writes beyond either
	// limit fail with backlog.ErrPublishQueueFull. An atomic batch or a request to close
	// a stream counts as one frame. Defaults: 10,000 frames, 64 MiB.
	MaxQueuedFrames int
	MaxQueuedBytes  int64

	// Connections is the maximum number of connections of a replica, including LISTEN; default
	// 32. Values below 20 mean 20. It scales the defaults of Lanes, BatchConns and PageConns.
	Connections int
	// Lanes is the maximum number of connections used to publish to streams that another
	// transaction has locked; default 7.
	Lanes int
	// BatchConns is the maximum number of connections used to publish atomic batches and
	// to close streams, when the streams are not locked; default 4.
	BatchConns int
	// LoadConns is the pool size for Load and other metadata reads; default 2.
	LoadConns int
	// PageConns is the maximum number of connections that read long pages; default 4. Their pool is
	// separate so that long replays delay neither live delivery nor publishing. Unless Connections
	// is at its minimum, the pool has one more connection; see backlog.MaxShortPageFrames.
	PageConns int
	// shortPageConns is that additional connection. withDefaults sets it to 0 or 1.
	shortPageConns int

	// ConnectTimeout bounds one attempt to connect when the URL has no
	// connect_timeout; default 5 s.
	ConnectTimeout time.Duration
	// JanitorInterval is the pause after a cleanup sweep that left no work; default 5 s.
	JanitorInterval time.Duration
	// PresenceLease is how long a holder's members stay after its last batch; default
	// backlog.DefaultPresenceLease. Holders assume the default, so change it only in tests.
	PresenceLease time.Duration

	// TaskRetention is how long completed and canceled tasks are kept, and
	// DeadTaskRetention is how long dead tasks are kept. They are stored in the database and
	// affect all replicas. Zero keeps the stored value, initially 24 hours and 14 days.
	TaskRetention     time.Duration
	DeadTaskRetention time.Duration
	// DisableTaskNotify turns off the store's notifications on TaskNotifyChannel, so that
	// other replicas find tasks by polling. It does not affect the SQL function enqueue.
	DisableTaskNotify bool
}

// withDefaults returns c with every zero value replaced by its default.
func (c Config) withDefaults() Config {
	c.Schema = cmp.Or(c.Schema, DefaultSchema)
	c.Replicas = cmp.Or(c.Replicas, 1)
	c.MaxQueuedFrames = cmp.Or(c.MaxQueuedFrames, 10_000)
	c.MaxQueuedBytes = cmp.Or(c.MaxQueuedBytes, 64<<20)
	c.LoadConns = cmp.Or(c.LoadConns, 2)
	spare := max(cmp.Or(c.Connections, DefaultConnections), MinConnections) - Config{LoadConns: 2}.maxConnections()
	c.BatchConns = cmp.Or(c.BatchConns, spare/4)
	c.PageConns = cmp.Or(c.PageConns, spare/4)
	remaining := spare - 2*(spare/4)
	c.shortPageConns = min(1, remaining-minLanes)
	c.Lanes = cmp.Or(c.Lanes, remaining-c.shortPageConns)
	c.ConnectTimeout = cmp.Or(c.ConnectTimeout, 5*time.Second)
	c.JanitorInterval = cmp.Or(c.JanitorInterval, 5*time.Second)
	c.PresenceLease = cmp.Or(c.PresenceLease, backlog.DefaultPresenceLease)
	if c.Logger == nil {
		c.Logger = slog.Default()
	}
	return c
}

// ForLocalServer returns c with the small pools of a server that runs inside an application's process.
func (c Config) ForLocalServer() Config {
	c.Lanes, c.BatchConns, c.LoadConns, c.PageConns = minLanes, 1, 1, 2
	return c
}

// validate checks the fields after withDefaults.
func (c Config) validate() error {
	if c.URL == "" {
		return errors.New("database URL is required")
	}
	if err := validateSchema(c.Schema); err != nil {
		return err
	}
	for _, f := range []struct {
		name  string
		value int64
	}{
		{"Replicas", int64(c.Replicas)}, {"MaxFrameBytes", int64(c.MaxFrameBytes)}, {"MaxQueuedFrames", int64(c.MaxQueuedFrames)},
		{"MaxQueuedBytes", c.MaxQueuedBytes}, {"Lanes", int64(c.Lanes)}, {"BatchConns", int64(c.BatchConns)},
		{"Connections", int64(c.Connections)}, {"LoadConns", int64(c.LoadConns)}, {"PageConns", int64(c.PageConns)},
		{"ConnectTimeout", int64(c.ConnectTimeout)}, {"JanitorInterval", int64(c.JanitorInterval)}, {"PresenceLease", int64(c.PresenceLease)},
		{"TaskRetention", int64(c.TaskRetention)}, {"DeadTaskRetention", int64(c.DeadTaskRetention)},
	} {
		if f.value < 0 {
			return fmt.Errorf("%s must not be negative", f.name)
		}
	}
	if c.Backlog != nil && *c.Backlog < 0 {
		return errors.New("backlog must not be negative")
	}
	if c.MaxFrameBytes != 0 && (c.MaxFrameBytes < backlog.MinFrameLimit || c.MaxFrameBytes > backlog.MaxBatchBytes) {
		return fmt.Errorf("MaxFrameBytes is %d; it must be between %d and %d", c.MaxFrameBytes, backlog.MinFrameLimit, backlog.MaxBatchBytes)
	}
	return nil
}

// validateSchema rejects names that PostgreSQL reserves or that make the notify channel
// too long.
func validateSchema(schema string) error {
	switch {
	case schema == "":
		return errors.New("schema name must not be empty")
	case !utf8.ValidString(schema) || strings.IndexByte(schema, 0) >= 0:
		return fmt.Errorf("schema name %q must be valid UTF-8 without NUL", schema)
	case schema == "public":
		return fmt.Errorf("schema %q is shared with applications; Fanfare needs a schema of its own, such as %q", schema, DefaultSchema)
	case strings.HasPrefix(schema, "pg_") || schema == "information_schema" || schema == "$user":
		// search_path replaces $user with the role name.
		return fmt.Errorf("schema name %q is reserved by PostgreSQL; choose another one", schema)
	}
	const prefixAndSuffixLen = len(notifyChannelPrefix) + len(notifyChannelTasksSuffix)
	if n := prefixAndSuffixLen + len(schema); n > maxIdentifierBytes {
		return fmt.Errorf("schema name too long: %q gives a notify channel of %d bytes, PostgreSQL allows %d; choose a name of at most %d bytes",
			schema, n, maxIdentifierBytes, maxIdentifierBytes-prefixAndSuffixLen)
	}
	return nil
}

func notifyChannelOf(schema string) string { return notifyChannelPrefix + schema }

// poolerExecMode is the query mode used behind a transaction pooler. It leaves no
// prepared statements on the server. Unlike pgx's exec and simple_protocol modes, it
// requests binary results, which the DateStyle and bytea_output settings do not affect.
const poolerExecMode = pgx.QueryExecModeCacheDescribe

// setsExecMode reports whether the URL chooses how pgx executes queries.
func (c Config) setsExecMode() bool { return strings.Contains(c.URL, "default_query_exec_mode") }

// setsConnLifetime reports whether the URL limits the lifetime of pooled connections.
func (c Config) setsConnLifetime() bool {
	config, err := pgx.ParseConfig(c.URL)
	return err == nil && config.RuntimeParams["pool_max_conn_lifetime"] != ""
}

// poolConfig configures one pool. purpose becomes part of application_name. Every connection of the
// package must come from here, because queries rely on searchpath.Pin.
func (c Config) poolConfig(purpose string, conns int) (*pgxpool.Config, error) {
	if err := cmp.Or(pgurl.CheckEscaping(c.URL), pgurl.CheckFiles(c.URL)); err != nil {
		return nil, err
	}
	p, err := pgxpool.ParseConfig(c.URL)
	if err != nil {
		return nil, urlError(c.URL, err)
	}
	p.MaxConns = int32(conns)
	p.MinConns, p.MinIdleConns = 0, 0
	p.PingTimeout = c.ConnectTimeout
	if p.ConnConfig.ConnectTimeout == 0 {
		p.ConnConfig.ConnectTimeout = c.ConnectTimeout
	}
	if p.ConnConfig.ValidateConnect == nil { // target_session_attrs is unset or "any"
		p.ConnConfig.ValidateConnect = requireWritable
	}
	p.ConnConfig.RuntimeParams["application_name"] = applicationName(purpose, c.Instance)
	if p.ConnConfig.DefaultQueryExecMode != pgx.QueryExecModeCacheStatement {
		p.ConnConfig.DefaultQueryExecMode = poolerExecMode
	}
	if err := applyUserTimeout(&p.ConnConfig.Config); err != nil {
		return nil, err
	}
	if err := cmp.Or(pgurl.EnforceSecurityOptions(&p.ConnConfig.Config), pgurl.UsePasswordFile(&p.ConnConfig.Config, c.URL)); err != nil {
		return nil, err
	}
	pgurl.RemoveClientOptions(p.ConnConfig.RuntimeParams)
	p.ConnConfig.AfterConnect = c.setServerKeepalives
	p.ConnConfig.OnNotice = recordCanceledWait
	pinEncoding(p.ConnConfig)
	searchpath.Pin(&p.ConnConfig.Config)
	return p, nil
}

// pinEncoding overrides any client_encoding from the role or URL. pgx always sends
// UTF-8, which the server would otherwise misinterpret.
func pinEncoding(config *pgx.ConnConfig) { config.RuntimeParams["client_encoding"] = "UTF8" }

// committerConfig returns the committer's part of the configuration.
func (c Config) committerConfig() committerConfig {
	return committerConfig{
		Schema:          c.Schema,
		MaxQueuedFrames: c.MaxQueuedFrames,
		MaxQueuedBytes:  c.MaxQueuedBytes,
		Lanes:           c.Lanes,
		BatchConns:      c.BatchConns,
		ConnectTimeout:  c.ConnectTimeout,
		OnGroupCommit:   c.OnGroupCommit,
		Loops:           c.loops,
	}
}

// applicationName returns a connection's application_name. The server truncates it to 63
// bytes.
func applicationName(purpose, instance string) string {
	if instance == "" {
		return "fanfare-" + purpose
	}
	return "fanfare-" + purpose + "/" + instance
}

// urlError reports an unparsable connection string. It omits the parser's message for
// keyword/value strings, because that may quote part of the password.
func urlError(url string, err error) error {
	const advice = "database URL cannot be parsed; expected postgres://USER:PASSWORD@HOST:PORT/DATABASE, with special characters of the password percent-encoded"
	reason := errors.Unwrap(err)
	if reason == nil || !pgurl.IsURL(url) {
		return errors.New(advice)
	}
	if errors.As(reason, new(*fs.PathError)) {
		return fmt.Errorf("database URL names a file that cannot be read: %w", reason)
	}
	return fmt.Errorf("%s: %w", advice, reason)
}

// Check validates the URL, schema name and limits without connecting. Open runs the same
// checks.
func (c Config) Check() error {
	c = c.withDefaults()
	if err := c.validate(); err != nil {
		return err
	}
	_, err := c.poolConfig("", 1)
	return err
}
