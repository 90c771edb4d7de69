package pgbacklog

import (
	"context"
	"errors"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/fanfare-io/fanfare/backlog/wait"
)

const (
	watchTablesSQL  = `select channel, broken from fanfare._watch_tables($1::int)`
	reloadScopesSQL = `select fanfare._reload_scopes($1::text, $2::text[], $3::boolean, $4::int)`

	tableWatchInterval = 5 * time.Second
	// With many tables, a check is followed by a pause that is tableWatchPauseFactor times as long.
	tableWatchPauseFactor = 50
	tableWatchMaxPause    = 30 * time.Second
)

// SubscribedScopes returns the scopes of a channel that have subscriptions on this replica. Unless all
// is true, it may leave out the streams that are open and have had a frame.
type SubscribedScopes func(channel string, all bool) []string

// WatchTables makes the subscribers of a streamed table reload after a change that fires no trigger,
// such as the removal of a partition; see functions/77_table_watch.sql. It returns nil when ctx ends.
func (s *Store) WatchTables(ctx context.Context, subscribed SubscribedScopes) error {
	loop := s.loops.Add("table_watch")
	for pause := tableWatchInterval; wait.Sleep(ctx, pause); {
		start := time.Now()
		loop.Begin()
		err := s.watchTablesOnce(ctx, subscribed)
		loop.End(err)
		pause = tableWatchInterval
		if err == nil {
			pause = min(max(pause, tableWatchPauseFactor*time.Since(start)), tableWatchMaxPause)
		}
	}
	return nil
}

func (s *Store) watchTablesOnce(ctx context.Context, subscribed SubscribedScopes) error {
	type reloaded struct {
		Channel string
		Broken  bool
	}
	c := s.committer
	conn, err := c.acquire(ctx)
	if err != nil {
		return unavailable(err)
	}
	defer conn.Release()
	var channels []reloaded
	err = s.runTaskTransaction(ctx, conn, watchTablesSQL, []any{c.lockTimeoutMillis(0)}, func(rows pgx.Rows) (err error) {
		channels, err = pgx.CollectRows(rows, pgx.RowToStructByPos[reloaded])
		return err
	}, nil)
	for _, r := range channels {
		if scopes := subscribed(r.Channel, r.Broken); len(scopes) > 0 {
			args := []any{r.Channel, scopes, r.Broken, c.lockTimeoutMillis(0)}
			err = errors.Join(err, s.runTaskTransaction(ctx, conn, reloadScopesSQL, args, pgx.Rows.Err, nil))
		}
	}
	_, err = classifyTxError(err)
	return err
}
