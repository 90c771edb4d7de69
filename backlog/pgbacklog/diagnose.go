package pgbacklog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgurl"
)

// Verdict is the outcome of a check.
type Verdict string

// The verdicts of [Diagnose].
const (
	VerdictOK   Verdict = "ok"
	VerdictWarn Verdict = "warn" // Fanfare can run, but the problem needs attention
	VerdictFail Verdict = "fail" // Fanfare cannot run, the application's writes fail or are not sent, or the check could not finish
	VerdictSkip Verdict = "skip" // the check does not apply, or depends on a check that failed
)

// Finding is the result of one check.
type Finding struct {
	// Check is a stable name, such as "schema".
	Check    string  `json:"check"`
	Verdict  Verdict `json:"verdict"`
	Evidence string  `json:"evidence"`
	// Remedy is set for warnings and failures. If it changes more than Fanfare's own objects, triggers
	// and grants, it states the cost and leaves the decision to the owner.
	Remedy string `json:"remedy"`
}

// Defaults of DiagnoseConfig.
const (
	DefaultCheckTimeout   = 15 * time.Second
	DefaultMaxSnapshotAge = 5 * time.Minute
)

// NotifyFunc commits a NOTIFY.
type NotifyFunc = func(ctx context.Context, notifyChannel, payload string) error

// DiagnoseConfig configures [Diagnose].
type DiagnoseConfig struct {
	// Store is the configuration that the replicas use. If its Replicas field is zero, the connection
	// check assumes one replica, or none if embedded servers are connected.
	Store Config
	// Workers is the expected number of application processes that run an in-process server
	// and so need their own database connections. If more workers or replicas are connected
	// than configured, the connection check uses the actual number.
	Workers int
	// Timeout bounds each check; default 15 s.
	Timeout time.Duration
	// MaxSnapshotAge is the age at which an open transaction is reported; default 5 minutes.
	MaxSnapshotAge time.Duration
	// CheckListen tests that a notification sent with notify reaches a listener. The
	// listener should use DiagnoseInstance as its instance name. sql is the result of
	// [Store.ListenerSQL], or empty if the schema is unusable. Leave CheckListen nil to skip
	// the check if the replicas poll instead of using LISTEN.
	CheckListen func(ctx context.Context, sql ListenerSQL, notify NotifyFunc) Finding

	// largeFramesBytes is the size of the streams and frames from which an age limit is advised. Tests lower it.
	largeFramesBytes int64
}

// DiagnoseInstance is the instance name for the test listener that CheckListen opens.
// Diagnose excludes this name when it counts LISTEN connections.
const DiagnoseInstance = "fanfare-doctor"

// Diagnose tells the servers inside applications from replicas by these prefixes of Config.Instance.
const (
	WorkerInstancePrefix   = "local:"    // package failover
	EmbeddedInstancePrefix = "embedded:" // package embedded
)

// Diagnose runs the startup checks of [Open], looks for operational problems, and returns
// one finding per check. It changes no data and needs only a replica's privileges. It
// returns an error only if cfg is invalid or ctx ends.
func Diagnose(ctx context.Context, cfg DiagnoseConfig) ([]Finding, error) {
	expectedReplicas := cfg.Store.Replicas
	cfg.Store = cfg.Store.withDefaults()
	cfg.Timeout = cmp.Or(cfg.Timeout, DefaultCheckTimeout)
	cfg.MaxSnapshotAge = cmp.Or(cfg.MaxSnapshotAge, DefaultMaxSnapshotAge)
	cfg.largeFramesBytes = cmp.Or(cfg.largeFramesBytes, 1<<30)
	if err := cfg.Store.validate(); err != nil {
		return nil, err
	}
	config, err := cfg.Store.poolConfig("doctor", 1)
	if err != nil {
		return nil, err
	}
	pgurl.LogClientOptions(cfg.Store.Logger, "doctor", cfg.Store.URL)
	d := &diagnosis{cfg: cfg, expectedReplicas: expectedReplicas}
	d.urlEnablesPreparedStatements = cfg.Store.setsExecMode() && config.ConnConfig.DefaultQueryExecMode != poolerExecMode
	connCtx, abortConnections := context.WithCancel(ctx)
	defer abortConnections()
	config.ConnConfig.DefaultQueryExecMode = poolerExecMode
	config.ConnConfig.DialFunc = dialWithLifetime(connCtx, config.ConnConfig.DialFunc)
	if d.pool, err = pgxpool.NewWithConfig(ctx, config); err != nil {
		return nil, fmt.Errorf("open connection pool: %w", err)
	}
	findings := d.run(ctx)
	defer time.AfterFunc(closeTimeout, abortConnections).Stop()
	d.pool.Close()
	return findings, ctx.Err()
}

// diagnosis holds the state of one Diagnose call. Its checks return an error if they
// cannot reach a verdict.
type diagnosis struct {
	cfg DiagnoseConfig
	// pool holds one connection. Using a pool means that the connection is replaced
	// automatically after a check times out.
	pool                         *pgxpool.Pool
	urlEnablesPreparedStatements bool
	// expectedReplicas is cfg.Store.Replicas without its default.
	expectedReplicas int

	// Earlier checks set these fields for later ones.
	server                      serverInfo
	schemaErr                   error
	replicas, embedded, workers int
}

func (d *diagnosis) run(ctx context.Context) []Finding {
	var findings []Finding
	// A failed check blocks the checks that depend on it, directly or indirectly. blockedBy
	// maps a blocked check to the check that failed, and a failed check to itself.
	blockedBy := map[string]string{}
	for _, check := range []struct {
		name, requires string
		run            func(context.Context) (Finding, error)
	}{
		{"connectivity", "", d.checkConnectivity},
		{"version", "connectivity", d.checkVersion},
		{"primary", "connectivity", d.checkPrimary},
		{"locks", "connectivity", d.checkLocks},
		{"publications", "connectivity", d.checkPublications},
		{"schema", "connectivity", d.checkSchema},
		{"privileges", "schema", d.checkPrivileges},
		{"sequences", "privileges", d.checkSequences},
		{"writes", "privileges", d.checkWrites},
		{"triggers", "privileges", d.checkTriggers},
		{"trigger-privileges", "privileges", d.checkTriggerPrivileges},
		{"pooler", "connectivity", d.checkPooler},
		{"notify", "primary", d.checkNotify},
		{"listeners", "primary", d.checkListeners},
		{"connections", "primary", d.checkConnections},
		{"notification-queue", "primary", d.checkNotificationQueue},
		{"snapshots", "primary", d.checkSnapshots},
		{"bloat", "primary", d.checkBloat},
		{"checkpoints", "primary", d.checkCheckpoints},
		{"retention", "privileges", d.checkRetention},
		{"outbox", "privileges", d.checkOutbox},
		{"dead-letters", "privileges", d.checkDeadLetters},
		{"announcement-key", "privileges", d.checkAnnouncementKey},
	} {
		var f Finding
		if cause := blockedBy[check.requires]; cause != "" {
			f, blockedBy[check.name] = skippedFinding("the "+cause+" check failed"), cause
		} else if f = d.runCheck(ctx, check.run); f.Verdict == VerdictFail {
			blockedBy[check.name] = check.name
		}
		f.Check = check.name
		findings = append(findings, f)
	}
	return findings
}

func (d *diagnosis) runCheck(ctx context.Context, check func(context.Context) (Finding, error)) Finding {
	ctx, cancel := context.WithTimeout(ctx, d.cfg.Timeout)
	defer cancel()
	f, err := check(ctx)
	if err != nil {
		err = cmp.Or(ctx.Err(), err)
		return newFinding("the check could not finish: %v", err).fail(remedyFor(err))
	}
	return f
}

const connectionsCost = "; more connections use more memory, and raising max_connections needs a restart, of the standbys first"

// remedyFor returns the remedy for a failed statement.
func remedyFor(err error) string {
	switch {
	case hasCode(err, codeDiskFull):
		return "free disk space on the database server"
	case hasCode(err, codeTooManyConnections):
		return "run fewer servers, or ask the database administrator to raise max_connections or the CONNECTION LIMIT of the role or database" + connectionsCost
	case hasCode(err, codeInsufficientPrivilege):
		return "grant this role the privilege that the error names"
	case hasCode(err, codeLockNotAvailable), hasCode(err, codeQueryCanceled):
		return "see the locks check"
	case errors.Is(err, context.DeadlineExceeded):
		return "see the locks check, or raise --timeout"
	}
	return "fix the cause that the error names; the PostgreSQL log may have details"
}

// newFinding returns a passing finding with the given evidence. Use warn or fail to
// change the verdict.
func newFinding(format string, args ...any) Finding {
	return Finding{Verdict: VerdictOK, Evidence: fmt.Sprintf(format, args...)}
}

func skippedFinding(reason string) Finding { return Finding{Verdict: VerdictSkip, Evidence: reason} }

func (f Finding) warn(remedy string) Finding {
	f.Verdict, f.Remedy = VerdictWarn, remedy
	return f
}

func (f Finding) fail(remedy string) Finding {
	f.Verdict, f.Remedy = VerdictFail, remedy
	return f
}

// findingFromStartupError converts the error of a startup check into a failed finding.
// Such errors have the form "problem; remedy". Errors from the server are returned unchanged.
func findingFromStartupError(err error) (Finding, error) {
	problem, remedy, ok := strings.Cut(err.Error(), "; ")
	if pgErr, fromServer := errors.AsType[*pgconn.PgError](err); fromServer {
		return Finding{}, pgErr
	}
	if !ok || errors.Is(err, backlog.ErrUnavailable) {
		return Finding{}, err
	}
	return newFinding("%s", problem).fail(remedy), nil
}

// queryCommaSeparated runs a query that returns one text column, and joins the first ten rows.
func (d *diagnosis) queryCommaSeparated(ctx context.Context, sql string, args ...any) (string, error) {
	// CollectRows also returns any error from Query.
	rows, _ := d.pool.Query(ctx, sql, args...)
	items, err := pgx.CollectRows(rows, pgx.RowTo[string])
	return joinFirst(items, ", "), err
}

// joinFirst joins up to maxListedItems items, and counts the others.
func joinFirst(items []string, separator string) string {
	if len(items) > maxListedItems {
		items = append(items[:maxListedItems:maxListedItems], fmt.Sprintf("and %d more", len(items)-maxListedItems))
	}
	return strings.Join(items, separator)
}
