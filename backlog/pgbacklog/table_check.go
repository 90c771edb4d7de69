package pgbacklog

import (
	"context"
	_ "embed"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

//go:embed queries/table_problems.sql
var tableProblemsTemplate string

var tableProblemsSQL = strings.Replace(tableProblemsTemplate, "{{triggers}}", triggersSQL, 1)

// tableProblem is a reason why changes to a streamed table fail or do not reach subscribers. Its
// fields are the columns of tableProblemsSQL.
type tableProblem struct {
	Table, Channel, Problem, Remedy string
	Fatal                           bool
}

// queueTableProblems adds statements to batch that store the schema's problems in result.
func queueTableProblems(batch *pgx.Batch, schema string, timeout time.Duration, result *[]tableProblem) {
	// JIT compilation would take longer than the query. The planner cannot estimate the sizes of the
	// CTEs, and a nested loop over two of them would take quadratic time.
	batch.Queue(`select set_config('jit', 'off', true), set_config('enable_nestloop', 'off', true), set_config('statement_timeout', $1, true)`,
		strconv.FormatInt(timeout.Milliseconds(), 10))
	batch.Queue(tableProblemsSQL, schema).Query(func(rows pgx.Rows) (err error) {
		*result, err = pgx.CollectRows(rows, pgx.RowToStructByPos[tableProblem])
		return err
	})
	batch.Queue(qualify(schema, tablesWithoutTriggersSQL)).Query(func(rows pgx.Rows) error {
		lost := tableProblem{
			Problem: "its triggers are gone, as after the table was recreated",
			Remedy:  "call stream_table with this channel, or unstream_table with this channel if that was meant",
			Fatal:   true,
		}
		others := *result
		_, err := pgx.ForEachRow(rows, []any{&lost.Table, &lost.Channel}, func() error {
			// After a swap, the old table's problem has the better remedy.
			if !slices.ContainsFunc(others, func(p tableProblem) bool { return p.Channel == lost.Channel && p.Fatal }) {
				*result = append(*result, lost)
			}
			return nil
		})
		return err
	})
}

const tablesWithoutTriggersSQL = `select name, channel from fanfare._tables_without_triggers()`

const (
	tableCheckInterval = time.Minute
	// tableCheckTimeout includes the wait for a connection. Together with tableCheckRetryInterval, it
	// is below backlog.StallThreshold, so that one lost connection raises no warning.
	tableCheckTimeout          = 40 * time.Second
	tableCheckStatementTimeout = 30 * time.Second
	tableCheckRetryInterval    = 10 * time.Second
	// After a slow query, the check pauses for tableCheckPauseFactor times as long, up to
	// tableCheckMaxPause. It then keeps one connection busy for about 2% of the time.
	tableCheckPauseFactor = 50
	tableCheckMaxPause    = 10 * time.Minute
	// maxListedItems limits the lists in a finding, and the problems that one check logs.
	maxListedItems = 10
)

// TableCheck looks for streamed tables whose changes fail or do not reach subscribers, with the same
// query as [Diagnose]. It is safe for concurrent use.
type TableCheck struct {
	read   func(context.Context) ([]tableProblem, error)
	logger *slog.Logger
	loop   *backlog.Loop
	// latest is the result of the last successful check, or nil before the first.
	latest atomic.Pointer[[]tableProblem]
}

// NewTableCheck returns a check of the store's schema. The caller must call Run.
func (s *Store) NewTableCheck() *TableCheck {
	return &TableCheck{read: s.readTableProblems, logger: s.logger, loop: s.loops.Add("table_check")}
}

func (s *Store) readTableProblems(ctx context.Context) (problems []tableProblem, err error) {
	ctx, cancel := context.WithTimeout(ctx, tableCheckTimeout)
	defer cancel()
	err = retryRead(func() error {
		var batch pgx.Batch
		queueTableProblems(&batch, s.cfg.Schema, tableCheckStatementTimeout, &problems)
		return s.pagePool.runBatch(ctx, &batch)
	})
	if err != nil {
		return nil, readError(ctx, "check streamed tables", err)
	}
	return problems, nil
}

// Problems returns the number of problems that the last successful check found, or 0 before the
// first. It does not block.
func (c *TableCheck) Problems() int {
	if latest := c.latest.Load(); latest != nil {
		return len(*latest)
	}
	return 0
}

// Run checks at once and then every minute, or less often if a check is slow. It logs
// each problem when it appears. If checks keep failing, the loop "table_check" is reported as
// stalled. Run returns nil when ctx ends.
func (c *TableCheck) Run(ctx context.Context) error {
	for {
		start := time.Now()
		c.loop.Begin()
		problems, err := c.read(ctx)
		c.loop.End(err)
		pause := min(tableCheckPauseFactor*time.Since(start), tableCheckMaxPause)
		if err == nil {
			c.report(problems)
			wait.Sleep(ctx, max(pause, tableCheckInterval))
		} else {
			if !hasCode(err, codeQueryCanceled) {
				pause = 0 // only a statement timeout shows that the query is slow, and not the network
			}
			c.loop.Begin() // otherwise the loop would count as idle during a long pause
			wait.Sleep(ctx, max(pause, tableCheckRetryInterval))
			c.loop.End(err)
		}
		if ctx.Err() != nil {
			return nil
		}
	}
}

// report stores the result of a check, and logs how it differs from the previous one.
func (c *TableCheck) report(problems []tableProblem) {
	known := map[tableProblem]bool{}
	if previous := c.latest.Swap(&problems); previous != nil {
		for _, p := range *previous {
			known[p] = true
		}
	}
	added := 0
	for _, p := range problems {
		if known[p] {
			continue
		}
		if added++; added <= maxListedItems {
			c.logger.Warn("streamed table has a problem", "table", p.Table, "channel", p.Channel, "problem", p.Problem, "remedy", p.Remedy, "caution", tableLockAdvice)
		}
	}
	switch {
	case added > maxListedItems:
		c.logger.Warn("streamed tables have more problems; fix those above, then run fanfare doctor", "omitted", added-maxListedItems)
	case len(problems) == 0 && len(known) > 0:
		c.logger.Info("streamed tables have no more problems")
	}
}

// tableLockAdvice accompanies the remedies for streamed tables.
const tableLockAdvice = "changing a trigger locks its table, so first read docs/guides/tables.md#stream-a-busy-table"
