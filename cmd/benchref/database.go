package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/spf13/cobra"
)

// schemaTimeout limits creating or dropping a schema.
const schemaTimeout = 30 * time.Second

// tempSchema is a schema and notify channel for a single run.
type tempSchema struct {
	url    string
	schema string
}

// newTempSchema creates a schema with a table defined exactly like Fanfare's
// channel_frames.
func newTempSchema(ctx context.Context, url string) (*tempSchema, error) {
	s := &tempSchema{url: url, schema: "fanfare_benchref_" + strings.ToLower(rand.Text()[:8])}
	return s, s.execute(ctx, `
create schema `+s.schema+`;
create table `+s.schema+`.rows (
  stream_id    bigint not null,
  sequence     bigint not null,
  id           uuid   not null,
  payload      bytea  not null,
  size         int    not null,
  content_type text   collate "C" not null,
  event_type   text   collate "C" not null,
  headers      jsonb,
  origin       bigint not null,
  created      timestamptz not null,
  primary key (stream_id, sequence)
) with (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 2000,
        autovacuum_vacuum_insert_scale_factor = 0, autovacuum_vacuum_insert_threshold = 20000,
        toast.autovacuum_vacuum_scale_factor = 0, toast.autovacuum_vacuum_threshold = 2000);
alter table `+s.schema+`.rows alter column payload set storage external;`)
}

func (s *tempSchema) drop(ctx context.Context) error {
	return s.execute(ctx, "set client_min_messages = warning; drop schema if exists "+s.schema+" cascade")
}

// execute runs sql on a new connection. It ignores cancellation of ctx, so that an
// interrupted benchmark still finishes creating or dropping its schema.
func (s *tempSchema) execute(ctx context.Context, sql string) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), schemaTimeout)
	defer cancel()
	conn, err := pgx.Connect(ctx, s.url)
	if err != nil {
		return err
	}
	_, err = conn.Exec(ctx, sql)
	return errors.Join(err, conn.Close(ctx))
}

// notifyChannel returns the run's LISTEN/NOTIFY channel. The name needs no quoting in
// SQL.
func (s *tempSchema) notifyChannel() string { return s.schema }

// placeholderOrigin is an arbitrary value for the origin column.
const placeholderOrigin int64 = 1 << 61

// insertAndNotifySQL returns a statement that stores one frame and sends it with NOTIFY.
// Its parameters are stream, sequence, payload and origin.
func (s *tempSchema) insertAndNotifySQL() string {
	return fmt.Sprintf(`
with stored as (
  insert into %s.rows (stream_id, sequence, id, payload, size, content_type, event_type, origin, created)
  values ($1, $2, gen_random_uuid(), $3::bytea, octet_length($3::bytea), '', '', $4, clock_timestamp())
  returning stream_id, sequence, payload, created)
select pg_notify('%s', stream_id || E'\t' || sequence || E'\t' || (extract(epoch from created) * 1000000)::bigint || E'\t'
         || replace(encode(payload, 'base64'), E'\n', ''))
  from stored`, s.schema, s.notifyChannel())
}

// insertBatchSQL returns a statement that stores a batch. Its parameters are arrays of
// streams, sequences and payloads, and the origin.
func (s *tempSchema) insertBatchSQL() string {
	return fmt.Sprintf(`
insert into %s.rows (stream_id, sequence, id, payload, size, content_type, event_type, origin, created)
select n.stream_id, n.sequence, gen_random_uuid(), n.payload, octet_length(n.payload), '', '', $4, clock_timestamp()
  from unnest($1::bigint[], $2::bigint[], $3::bytea[]) n(stream_id, sequence, payload)`, s.schema)
}

// notificationTimeout limits the wait for outstanding notifications.
const notificationTimeout = 30 * time.Second

// listener receives notifications on a dedicated connection.
type listener struct {
	conn *pgx.Conn
	// onNotify is never called concurrently.
	onNotify func(*pgconn.Notification)
	count    int

	cancel context.CancelFunc
	// done is closed when the goroutine exits. Only then may err and count be read.
	done chan struct{}
	err  error
}

// listen executes LISTEN and starts a goroutine that receives notifications.
func listen(ctx context.Context, url, notifyChannel string, onNotify func(*pgconn.Notification)) (*listener, error) {
	conn, err := pgx.Connect(ctx, url)
	if err != nil {
		return nil, err
	}
	if _, err := conn.Exec(ctx, "listen "+pgx.Identifier{notifyChannel}.Sanitize()); err != nil {
		return nil, errors.Join(err, conn.Close(context.WithoutCancel(ctx)))
	}
	l := &listener{conn: conn, onNotify: onNotify, done: make(chan struct{})}
	ctx, l.cancel = context.WithCancel(ctx)
	go func() {
		defer close(l.done)
		for l.err == nil {
			l.err = l.receiveOne(ctx)
		}
	}()
	return l, nil
}

func (l *listener) receiveOne(ctx context.Context) error {
	n, err := l.conn.WaitForNotification(ctx)
	if err != nil {
		return err
	}
	l.count++
	l.onNotify(n)
	return nil
}

// await blocks until n notifications have arrived in total. Call it at most once.
func (l *listener) await(ctx context.Context, n int) error {
	// Stop the background goroutine and receive the remaining notifications here.
	// Canceling WaitForNotification loses no notifications.
	l.cancel()
	<-l.done
	if !errors.Is(l.err, context.Canceled) {
		return l.err
	}
	ctx, cancel := context.WithTimeout(ctx, notificationTimeout)
	defer cancel()
	for l.count < n {
		if err := l.receiveOne(ctx); err != nil {
			return fmt.Errorf("received %d of %d notifications: %w", l.count, n, err)
		}
	}
	return nil
}

func (l *listener) close(ctx context.Context) error {
	l.cancel()
	<-l.done
	return l.conn.Close(context.WithoutCancel(ctx))
}

type replayOptions struct {
	database, schema string
	channel, scope   string
	frames           int
	repeat           int
}

// replayStats is the output of the replay command.
type replayStats struct {
	Frames int `json:"frames"`
	Bytes  int `json:"bytes"`
	// Seconds is the duration of the fastest read.
	Seconds float64 `json:"seconds"`
}

func replayCommand() *cobra.Command {
	var o replayOptions
	cmd := jsonCommand("replay", "Read a stream's frames from Fanfare's table with one SELECT", o.run)
	addDatabaseFlag(cmd, &o.database)
	cmd.Flags().StringVar(&o.schema, "schema", "fanfare", "Fanfare's schema")
	cmd.Flags().StringVar(&o.channel, "channel", "", "the stream's channel")
	cmd.Flags().StringVar(&o.scope, "scope", "", "the stream's scope")
	cmd.Flags().IntVar(&o.frames, "frames", 10_000, "number of frames to read, oldest first")
	cmd.Flags().IntVar(&o.repeat, "repeat", 5, "number of reads; the fastest is reported")
	return cmd
}

func (o *replayOptions) run(ctx context.Context) (fastestRead replayStats, err error) {
	if o.frames < 1 || o.repeat < 1 {
		return fastestRead, errors.New("--frames and --repeat must be positive")
	}
	conn, err := pgx.Connect(ctx, o.database)
	if err != nil {
		return fastestRead, err
	}
	defer func() { err = errors.Join(err, conn.Close(context.WithoutCancel(ctx))) }()
	schema := pgx.Identifier{o.schema}.Sanitize()
	sql := fmt.Sprintf(`
select f.sequence, f.origin, f.payload, f.content_type, f.event_type, f.headers, f.created
  from %[1]s.channel_frames f
 where f.stream_id = (select s.stream_id from %[1]s.streams s where s.channel = $1 and s.scope = $2)
 order by f.sequence
 limit $3`, schema)
	// Prepare the statement first, so that the measured time excludes preparation.
	if _, err := conn.Prepare(ctx, "replay", sql); err != nil {
		return fastestRead, err
	}
	for i := range o.repeat {
		r, err := o.read(ctx, conn)
		if err != nil {
			return fastestRead, err
		}
		if i == 0 || r.Seconds < fastestRead.Seconds {
			fastestRead = r
		}
	}
	return fastestRead, nil
}

func (o *replayOptions) read(ctx context.Context, conn *pgx.Conn) (r replayStats, err error) {
	startedAt := time.Now()
	rows, err := conn.Query(ctx, "replay", o.channel, o.scope, o.frames)
	if err != nil {
		return r, err
	}
	var (
		sequence, origin       int64
		payload, headers       []byte
		contentType, eventType string
		created                time.Time
	)
	_, err = pgx.ForEachRow(rows, []any{&sequence, &origin, &payload, &contentType, &eventType, &headers, &created}, func() error {
		r.Frames++
		r.Bytes += len(payload)
		return nil
	})
	r.Seconds = time.Since(startedAt).Seconds()
	if err == nil && r.Frames < o.frames {
		err = fmt.Errorf("stream has only %d frames, need %d", r.Frames, o.frames)
	}
	return r, err
}

// queryCount is the output of the queries command.
type queryCount struct {
	// Queries is nil if pg_stat_statements is unavailable.
	Queries *int64 `json:"queries"`
}

func queriesCommand() *cobra.Command {
	var database string
	cmd := jsonCommand("queries", "Count the backlog reads in a database", func(ctx context.Context) (queryCount, error) {
		return countQueries(ctx, database)
	})
	cmd.Long = `Print the number of statements that have read a Fanfare backlog in any schema of
the database. The count is null if pg_stat_statements is not loaded.`
	addDatabaseFlag(cmd, &database)
	return cmd
}

func countQueries(ctx context.Context, url string) (c queryCount, err error) {
	conn, err := pgx.Connect(ctx, url)
	if err != nil {
		return c, err
	}
	defer func() { err = errors.Join(err, conn.Close(context.WithoutCancel(ctx))) }()
	// This query counts only reads. Fanfare writes by calling SQL functions, so its write
	// statements do not mention channel_frames or stream_states.
	const sql = `
select coalesce(sum(q.calls), 0)::bigint
  from pg_stat_statements q join pg_database d on d.oid = q.dbid
 where d.datname = current_database() and q.toplevel
   and (q.query like '%channel_frames%' or q.query like '%stream_states%') and q.query not like '%pg_stat_statements%'`
	_, err = conn.Exec(ctx, "set client_min_messages = warning; create extension if not exists pg_stat_statements")
	if err == nil {
		err = conn.QueryRow(ctx, sql).Scan(&c.Queries)
	}
	var pgErr *pgconn.PgError
	if errors.As(err, &pgErr) {
		// The extension is not installed (0A000, 58P01) or not preloaded (55000).
		switch pgErr.Code {
		case "0A000", "58P01", "55000":
			return queryCount{}, nil
		}
	}
	return c, err
}

// benchSchemaPrefix starts the name of every benchmark schema. To protect real data, the
// "drop" command refuses any other schema.
const benchSchemaPrefix = "fanfare_bench"

func dropCommand() *cobra.Command {
	var database, schema string
	cmd := jsonCommand("drop", "Drop a schema created by fanfare bench", func(ctx context.Context) (struct{}, error) {
		if !strings.HasPrefix(schema, benchSchemaPrefix) {
			return struct{}{}, fmt.Errorf("invalid --schema %q: must start with %s", schema, benchSchemaPrefix)
		}
		s := tempSchema{url: database, schema: pgx.Identifier{schema}.Sanitize()}
		return struct{}{}, s.drop(ctx)
	})
	addDatabaseFlag(cmd, &database)
	cmd.Flags().StringVar(&schema, "schema", benchSchemaPrefix, "schema to drop, if it exists")
	return cmd
}
