package pgbacklog

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// The SQL and Go implementations of policy resolution must agree.
func TestPolicy_SQLAndGoResolutionAgree(t *testing.T) {
	t.Parallel()
	random := testenv.NewRandom(t)
	s := openStore(t)
	conn := pgtest.Dial(t, s.url)
	letters := []string{"a", "b", "A", "é", "e\u0301", "日", "😀", "%", "_", `\`, " ", "/", "'"}
	randomName := func(limit int) string {
		var b strings.Builder
		for range random.IntN(limit + 1) {
			b.WriteString(letters[random.IntN(min(len(letters), 2+random.IntN(len(letters))))])
		}
		return b.String()
	}
	for round := range testenv.Scale(15, 60) {
		pgtest.Exec(t, conn, "truncate fanfare.policies")
		for range random.IntN(40) {
			p := randomPolicy(random, randomName(4))
			if !p.HasBounds() {
				continue
			}
			pgtest.Exec(t, conn, "select fanfare.set_policy($1, $2, $3, $4, $5)", p.Channel, p.Prefix, p.Backlog, p.RetentionAge, p.StreamRetention)
		}
		policies, err := s.Policies(t.Context())
		require.NoError(t, err)
		channels := make([]string, 200)
		for i := range channels {
			channels[i] = "a" + randomName(5)
			if i%3 == 0 && len(policies) > 0 {
				channels[i] = policies[random.IntN(len(policies))].Channel + randomName(1)
			}
		}
		for i, got := range queryBounds(t, conn, channels) {
			require.Equal(t, backlog.BoundsOf(policies, channels[i], false), got, "round=%v", round)
		}
	}
}

func TestPolicy_ReservedChannelInheritsNothing(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	s.execute(t, "select fanfare.set_policy('', true, 1), fanfare.set_policy('fanfare', true, retention_age => '1 hour')")
	policies, err := s.Policies(t.Context())
	require.NoError(t, err)
	want := []backlog.Bounds{backlog.DefaultBounds, {Backlog: 1, RetentionAge: time.Hour, StreamRetention: backlog.DefaultBounds.StreamRetention}}
	require.Equal(t, want, queryBounds(t, pgtest.Dial(t, s.url), []string{"fanfare.feed", "fanfare"}))
	require.Equal(t, want, []backlog.Bounds{backlog.BoundsOf(policies, "fanfare.feed", false), backlog.BoundsOf(policies, "fanfare", false)})
}

// randomPolicy returns a policy in which a random subset of the limits is set.
func randomPolicy(random testenv.Random, channel string) backlog.Policy {
	p := backlog.Policy{Channel: channel, Prefix: channel == "" || random.IntN(3) > 0}
	if random.IntN(2) == 0 {
		n := random.Uint64N(3)
		p.Backlog = &n
	}
	for _, age := range []**time.Duration{&p.RetentionAge, &p.StreamRetention} {
		if random.IntN(2) == 0 {
			d := time.Duration(1+random.Int64N(backlog.MaxPolicyAge.Microseconds())) * time.Microsecond
			*age = &d
		}
	}
	if random.IntN(4) == 0 {
		p.RetentionAge = new(time.Duration)
	}
	return p
}

// queryBounds returns each channel's effective limits, as computed by the SQL function
// fanfare._policy.
func queryBounds(t testing.TB, conn *pgx.Conn, channels []string) []backlog.Bounds {
	t.Helper()
	rows, _ := conn.Query(t.Context(), `
		select p.backlog, coalesce((extract(epoch from p.retention_age) * 1000000)::bigint, 0), (extract(epoch from p.stream_retention) * 1000000)::bigint
		  from unnest($1::text[]) with ordinality c(channel, n) cross join lateral fanfare._policy(c.channel) p order by c.n`, channels)
	bounds, err := pgx.CollectRows(rows, func(row pgx.CollectableRow) (backlog.Bounds, error) {
		var n, age, retention int64
		err := row.Scan(&n, &age, &retention)
		return backlog.Bounds{Backlog: uint64(n), RetentionAge: microseconds(age), StreamRetention: microseconds(retention)}, err
	})
	require.NoError(t, err)
	require.Len(t, bounds, len(channels))
	return bounds
}

// Publishing trims a stream once every 64 frames. A stream's floor is the highest
// sequence number that has been trimmed.
func TestPublish_TrimsByPolicy(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	execute(t, s.url, `update fanfare.settings set grace = '0'; select fanfare.set_policy('short', true, 3); select fanfare.set_policy('long', false, 50)`)
	for channel, kept := range map[string]int{"short/1": 3, "long": 50, "other": 1000} {
		for _, scope := range []string{"", "batch"} {
			frame := backlog.Publication{Stream: backlog.StreamName{Channel: channel, Scope: scope}}
			column := func(expression string) int {
				return query[int](t, s.url, "select "+expression+" from fanfare.streams where channel = $1 and scope = $2", channel, scope)
			}
			mustPublish(t, s.Store, frame)
			turn := column("64 + (stream_id & 63)")
			// A transaction never trims the frames that it inserts, so the turn has one of its own.
			require.NoError(t, errorOf(s.PublishBatch(t.Context(), slices.Repeat([]backlog.Publication{frame}, turn-3))))
			if scope == "batch" {
				require.NoError(t, errorOf(s.PublishBatch(t.Context(), []backlog.Publication{frame, frame})))
			} else {
				mustPublish(t, s.Store, frame)
				mustPublish(t, s.Store, frame)
			}
			require.Equal(t, max(turn-kept, 0), column("floor"), channel)
		}
	}
}

func TestSQLSetPolicy_VisibleToStore(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	app := dialAsApp(t, s)
	role := query[string](t, s.url, "select current_database() || '_app'")
	execute(t, s.url, "grant execute on function fanfare.set_policy, fanfare.reset_policy to "+role)
	hour := time.Hour
	for _, c := range []struct {
		call string
		want *backlog.Policy
	}{
		{"'a', backlog => 7", &backlog.Policy{Channel: "a", Backlog: new(uint64(7))}},
		{"'a', true, 0", &backlog.Policy{Channel: "a", Prefix: true, Backlog: new(uint64(0))}},
		{"'', true, retention_age => '0'", &backlog.Policy{Prefix: true, RetentionAge: new(time.Duration)}},
		{"'é%', retention_age => '1 hour', stream_retention => '3600 seconds'", &backlog.Policy{Channel: "é%", RetentionAge: &hour, StreamRetention: &hour}},
		// A month counts as 30 days, and a year as 365.25 days (8,766 hours).
		{"'a', retention_age => '1 month 2 days', stream_retention => '2 years'",
			&backlog.Policy{Channel: "a", RetentionAge: new(32 * 24 * time.Hour), StreamRetention: new(2 * 8766 * time.Hour)}},
		{"'a', retention_age => '876000 hours', stream_retention => '0.000001 seconds', backlog => 9223372036854775807",
			&backlog.Policy{Channel: "a", Backlog: new(uint64(backlog.MaxPositionValue)), RetentionAge: new(backlog.MaxPolicyAge), StreamRetention: new(time.Microsecond)}},
	} {
		pgtest.Exec(t, app, "select fanfare.set_policy("+c.call+")")
		policies, err := s.Policies(t.Context())
		require.NoError(t, err)
		require.Equal(t, []backlog.Policy{*c.want}, policies)
		require.NoError(t, s.SetPolicy(t.Context(), *c.want))
		pgtest.Exec(t, app, "select fanfare.reset_policy($1, $2)", c.want.Channel, c.want.Prefix)
	}
	require.Zero(t, query[int](t, s.url, "select count(*) from fanfare.policies"))
}

func TestSQLSetPolicy_ChangesOnlyGivenLimits(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	for _, step := range []struct{ call, want string }{
		{"set_policy('c', backlog => 5000)", "(c,f,5000,,,)"},
		{"set_policy('c', retention_age => '1 hour')", "(c,f,5000,01:00:00,,)"},
		{"set_policy('c', backlog => null, stream_retention => '2 hours')", "(c,f,5000,01:00:00,02:00:00,)"},
		{"set_policy('c', backlog => 0)", "(c,f,0,01:00:00,02:00:00,)"},
		{"reset_policy('c', prefix => true)", "(c,f,0,01:00:00,02:00:00,)"},
		{"reset_policy('c', fields => '{retention_age}')", "(c,f,0,,02:00:00,)"},
		{"reset_policy('c', fields => '{backlog}')", "(c,f,,,02:00:00,)"},
		{"reset_policy('c', fields => '{stream_retention}')", ""},
		{"set_policy('fanfare.presence.c', feed_backlog => 5)", "(fanfare.presence.c,f,,,,5)"},
		{"reset_policy('fanfare.presence.c')", ""},
	} {
		pgtest.Exec(t, conn, "select fanfare."+step.call)
		require.Equal(t, step.want, pgtest.Query[string](t, conn, "select coalesce(max(p::text), '') from fanfare.policies p"), step.call)
	}
	for _, fields := range []string{"null", "'{}'", "'{null}'", "'{backlog,age}'"} {
		_, err := conn.Exec(t.Context(), "select fanfare.reset_policy('c', fields => "+fields+")")
		requireErrorContains(t, err, "22023", "fields must")
	}
}

func TestSQLSetPolicy_Limits(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	conn := pgtest.Dial(t, s.url)
	for call, want := range map[string]string{
		"''":                                "channel must not be empty",
		"'a'":                               "at least one of backlog, retention_age, stream_retention and feed_backlog",
		"'a', feed_backlog => -1":           "feed_backlog must not be negative",
		"'a', true, feed_backlog => 1":      "feed_backlog must be set on an exact channel",
		"'fanfare.feed', feed_backlog => 1": "channel must not begin with",
		"'fanfare.presence.a', backlog => 1, feed_backlog => 1": "channel must not begin with",
		"null":                     "channel must not be null",
		"null, true":               "channel must not be null",
		"'a', null":                "prefix must not be null",
		"repeat('é', 128)":         "channel has 256 bytes, the limit is 255",
		"repeat('x', 256), true":   "channel has 256 bytes, the limit is 255",
		"E'a\\n'":                  "channel contains a control character",
		"E'a\\u0085', true, 1":     "channel contains a control character",
		"'a', backlog => -1":       "backlog must not be negative",
		"'a', false, 1, '-1 hour'": "retention_age must not be negative",
		"'a', retention_age => '876000 hours 1 microsecond'": "retention_age must be at most 876000 hours",
		"'a', retention_age => '1 day -25 hours'":            "retention_age must not be negative",
		"'a', stream_retention => '0'":                       "stream_retention must not be 0",
		"'a', stream_retention => '1 month -30 days'":        "stream_retention must not be 0",
		"'a', stream_retention => '-1 us'":                   "stream_retention must not be negative",
		"'a', stream_retention => '1000 years'":              "stream_retention must be at most 876000 hours",
	} {
		_, err := conn.Exec(t.Context(), "select fanfare.set_policy("+call+")")
		var pg *pgconn.PgError
		require.ErrorAs(t, err, &pg, call)
		require.Equal(t, "22023", pg.Code, call)
		require.True(t, strings.HasPrefix(pg.Message, "fanfare: "+want), call)
	}
	execute(t, s.url, "insert into fanfare.policies select n::text, false, 1 from generate_series(1, 1000) n")
	_, err := conn.Exec(t.Context(), "select fanfare.set_policy('one more', false, 1)")
	requireCode(t, err, codeTooManyPolicies)
	pgtest.Exec(t, conn, "select fanfare.set_policy('1', false, 2)")
	pgtest.Exec(t, conn, "select fanfare.reset_policy('1')")
	pgtest.Exec(t, conn, "select fanfare.set_policy('one more', false, 1)")
}

// A policy change is announced at commit, and only if it changed something.
func TestSQLSetPolicy_Transactional(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	listener := pgtest.Dial(t, s.url)
	pgtest.Listen(t, listener, "")
	app := pgtest.Dial(t, s.url)
	pgtest.Exec(t, app, "begin")
	pgtest.Exec(t, app, "select fanfare.set_policy('rolled back', false, 1)")
	pgtest.Exec(t, app, "rollback")
	pgtest.Exec(t, app, "begin")
	pgtest.Exec(t, app, "select fanfare.set_policy('kept', false, 1, '1 day')")
	pgtest.Exec(t, app, "commit")
	for _, noOp := range []string{
		"set_policy('kept', retention_age => '24 hours')", "reset_policy('kept', fields => '{stream_retention}')",
		"reset_policy('rolled back')", "reset_policy('rolled back', true)",
	} {
		pgtest.Exec(t, app, "select fanfare."+noOp)
	}
	pgtest.Exec(t, app, "select fanfare.reset_policy('kept')")
	pgtest.Exec(t, app, "select fanfare.publish('marker', '', '')")
	// The first letter of a notification entry gives its kind: H for a policy change and
	// D for a durable frame.
	var kinds []string
	for len(kinds) < 3 {
		ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
		n, err := listener.WaitForNotification(ctx)
		cancel()
		require.NoError(t, err)
		_, entry, _ := strings.Cut(n.Payload, "\n")
		kinds = append(kinds, entry[:1])
		if entry[:1] == "H" {
			require.Equal(t, "H", entry)
		}
	}
	require.Equal(t, "HHD", strings.Join(kinds, ""))
}

// Open stores Config.Backlog in the default policy and logs the change. The policy's other
// settings stay the same.
func TestOpen_SetsDefaultBacklog(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	openAndReadLog := func(n *int64) string {
		var log testenv.Logs
		s, err := Open(t.Context(), Config{URL: url, Backlog: n, Logger: log.Logger()})
		require.NoError(t, err)
		s.Close()
		if !strings.Contains(log.String(), "default backlog") {
			return ""
		}
		return log.String()
	}
	storedPolicies := func() string {
		return query[string](t, url, `select coalesce(string_agg(concat_ws(' ', channel, prefix, backlog, retention_age, stream_retention), ','), '') from fanfare.policies`)
	}
	seven, zero := int64(7), int64(0)
	for _, step := range []struct {
		setupSQL string
		backlog  *int64
		want     string // result of storedPolicies; " t" is the empty channel with prefix = true
		wantLog  bool
	}{
		{"", nil, "", false},
		{"", &seven, " t 7", true},
		{"", &seven, " t 7", false},
		{"", nil, " t 7", false},
		{"select fanfare.set_policy('', true, null, '1 hour', '2 days')", &zero, " t 0 01:00:00 48:00:00", true},
		{"", &zero, " t 0 01:00:00 48:00:00", false},
		{"select fanfare.set_policy('', true, 8, '2 hours')", &seven, " t 7 02:00:00 48:00:00", true},
	} {
		if step.setupSQL != "" {
			execute(t, url, step.setupSQL)
		}
		log := openAndReadLog(step.backlog)
		require.Equal(t, step.wantLog, log != "")
		if step.wantLog {
			require.Contains(t, log, fmt.Sprint("backlog=", *step.backlog))
		}
		require.Equal(t, step.want, storedPolicies())
	}

	execute(t, url, "truncate fanfare.policies; insert into fanfare.policies select n::text, false, 1 from generate_series(1, 1000) n")
	err := openError(t, Config{URL: url, Backlog: &seven})
	assert.ErrorIs(t, err, backlog.ErrTooManyPolicies)
}

func TestSetPolicy_WaitsForOpenTransaction(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	app := pgtest.Dial(t, s.url)
	pgtest.Exec(t, app, "begin")
	pgtest.Exec(t, app, "select fanfare.set_policy('app', false, 1)")

	err := retryIfOutcomeUnknown(300*time.Millisecond, func(timeout time.Duration) error {
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		return s.SetPolicy(ctx, backlog.Policy{Channel: "late", Backlog: new(uint64(1))})
	})
	assert.ErrorIs(t, err, context.DeadlineExceeded)
	mustPublish(t, s.Store, publication("s", "not blocked"))
	setPolicyDone := make(chan error, 1)
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), testenv.Timeout)
		defer cancel()
		setPolicyDone <- s.SetPolicy(ctx, backlog.Policy{Channel: "waiting", Backlog: new(uint64(1))})
	}()
	testenv.Eventually(t, "SetPolicy to block", func() bool {
		return query[int](t, s.url, blockedSessionsSQL) > 0
	})
	pgtest.Exec(t, app, "commit")
	require.NoError(t, <-setPolicyDone)
	require.Equal(t, "app waiting", query[string](t, s.url, "select string_agg(channel, ' ' order by channel) from fanfare.policies"))
}

// Blocked SetPolicy calls must not hold the connections that CloseStream and PublishBatch
// need.
func TestSetPolicy_DoesNotBlockPublishing(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	mustPublish(t, s.Store, publication("s", "to be closed"))
	app := pgtest.Dial(t, s.url)
	pgtest.Exec(t, app, "begin")
	pgtest.Exec(t, app, "select fanfare.set_policy('app', false, 1)")

	const callers = 20
	done := make(chan error, callers)
	for i := range callers {
		go func() {
			done <- s.SetPolicy(context.Background(), backlog.Policy{Channel: fmt.Sprint("c", i), Backlog: new(uint64(1))})
		}()
	}
	const countLockWaitersSQL = "select count(*) from pg_locks where relation = 'fanfare.policy_lock'::regclass and not granted and database = (select oid from pg_database where datname = current_database())"
	testenv.Eventually(t, "SetPolicy to block", func() bool { return query[int](t, s.url, countLockWaitersSQL) > 0 })
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for range 5 {
		require.LessOrEqual(t, query[int](t, s.url, countLockWaitersSQL), policyConns)
		_, err := s.PublishBatch(ctx, []backlog.Publication{publication("a", "1"), publication("b", "1")})
		require.NoError(t, err)
		_, err = s.CloseStream(ctx, publication("s", "").Stream, nil)
		require.NoError(t, err)
		mustPublish(t, s.Store, publication("s", "again"))
	}
	require.Empty(t, done)
	pgtest.Exec(t, app, "commit")
	for range callers {
		require.NoError(t, <-done)
	}
	require.Equal(t, callers+1, query[int](t, s.url, "select count(*) from fanfare.policies"))
}

func TestSetPolicy_RetryTimeout(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	app := pgtest.Dial(t, s.url)
	pgtest.Exec(t, app, "begin")
	pgtest.Exec(t, app, "select fanfare.set_policy('app', false, 1)")
	err := retryIfOutcomeUnknown(500*time.Millisecond, func(timeout time.Duration) error {
		s := openStoreOn(t, Config{URL: s.url}, func(c *committerConfig) { c.RetryTimeout = timeout })
		defer s.stop()
		done := runConcurrently(3, func(int) error {
			return s.SetPolicy(t.Context(), backlog.Policy{Channel: "late", Backlog: new(uint64(1))})
		})
		return errors.Join(<-done, <-done, <-done)
	})
	require.ErrorIs(t, err, errPoliciesLocked)
	require.ErrorIs(t, err, backlog.ErrUnavailable)
	require.NotErrorIs(t, err, context.DeadlineExceeded)
	pgtest.Exec(t, app, "commit")
	assert.NoError(t, s.SetPolicy(t.Context(), backlog.Policy{Channel: "later", Backlog: new(uint64(1))}))
	require.Equal(t, "app later", query[string](t, s.url, "select string_agg(channel, ' ' order by channel) from fanfare.policies"))
}

// seedStreamsAndPolicies creates 1,000 streams on distinct channels and the given number
// of policies, most of which match no stream. It returns a load request per stream.
func seedStreamsAndPolicies(t testing.TB, url string, policies int) []backlog.LoadRequest {
	t.Helper()
	conn := pgtest.Dial(t, url)
	pgtest.Exec(t, conn, `
		insert into fanfare.policies
		select 'shop/' || case n % 3 when 0 then 'orders/' when 1 then 'carts/' else '' end || left(md5(n::text), 3 + n % 4), n % 2 = 0, n
		  from generate_series(1, $1) n on conflict do nothing`, policies)
	pgtest.Exec(t, conn, `
		select fanfare.publish_batch(array_agg('shop/orders/' || md5(n::text)), array_agg('4711'::text), array_agg('x'::text)) from generate_series(1, 1000) n`)
	pgtest.Exec(t, conn, "analyze fanfare.policies, fanfare.streams, fanfare.channel_frames")
	rows, _ := conn.Query(t.Context(), "select channel, scope from fanfare.streams")
	requests, err := pgx.CollectRows(rows, func(row pgx.CollectableRow) (backlog.LoadRequest, error) {
		r := backlog.LoadRequest{MaxFrames: 10, MaxBytes: 1 << 20}
		return r, row.Scan(&r.Stream.Channel, &r.Stream.Scope)
	})
	require.NoError(t, err)
	require.Len(t, requests, backlog.MaxLoadRequests)
	return requests
}

// Policies must be looked up by index. Scanning all policies for each stream would cost
// about 200 ms per 1,000 streams.
func TestPolicy_LookupUsesIndex(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	requests := seedStreamsAndPolicies(t, s.url, backlog.MaxPolicies)
	for label, statement := range map[string]struct {
		sql  string
		args []any
	}{
		"load":             {s.sql.load, loadArguments(requests)},
		"cleanup schedule": {`select c.* from fanfare.streams s, fanfare._cleanup_schedule(s, '0') c`, nil},
	} {
		rows := countPolicyRowsRead(t, s.url, statement.sql, statement.args)
		// The limit allows for a few rows per stream, plus one full scan in which the
		// statement collects the lengths of the channel prefixes.
		require.LessOrEqual(t, rows, 5*backlog.MaxPolicies, label)
	}
}

// countPolicyRowsRead returns the number of policy rows that a statement reads.
func countPolicyRowsRead(t *testing.T, url, sql string, args []any) int {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	conn := pgtest.Dial(t, url)
	pgtest.Exec(t, conn, "set search_path = fanfare")
	rows, _ := conn.Query(ctx, "explain (analyze, format json) "+sql, args...)
	plans, err := pgx.CollectRows(rows, pgx.RowTo[[]struct{ Plan planNode }])
	require.NoError(t, err)
	return plans[0][0].Plan.rowsReadFrom("policies")
}

// planNode is a node of EXPLAIN ANALYZE output.
type planNode struct {
	Relation string  `json:"Relation Name"`
	Rows     float64 `json:"Actual Rows"` // average per loop
	Removed  float64 `json:"Rows Removed by Filter"`
	Loops    float64 `json:"Actual Loops"`
	Plans    []planNode
}

func (p planNode) rowsReadFrom(relation string) int {
	n := 0
	if strings.EqualFold(p.Relation, relation) {
		n = int((p.Rows + p.Removed) * p.Loops)
	}
	for _, child := range p.Plans {
		n += child.rowsReadFrom(relation)
	}
	return n
}
