package pgbacklog

import (
	"context"
	"errors"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/fanfare-io/fanfare/backlog/wait"
)

const (
	watchTablesSQL  = `select channel, reloaded, broken from fanfare._watch_tables($1::int)`
	reloadScopesSQL = `select fanfare._reload_scopes($1::text, $2::text[], $3::boolean, $4::int)`

	tableWatchInterval = 5 * time.Second
	// With many tables, a check is followed by a pause that is tableWatchPauseFactor times as long.
	tableWatchPauseFactor = 50
	tableWatchMaxPause    = 30 * time.Second
)

// SubscribedScopes returns the scopes of a channel that have subscriptions on this replica.
type SubscribedScopes func(channel string) []string

// tableWatch holds the state of WatchTables between checks.
type tableWatch struct {
	store      *Store
	subscribed SubscribedScopes
	// handled has the subscribed scopes that need no further call of _reload_scopes for a reload.
	handled map[channelReload]map[string]bool
}

// channelReload is a row of watchTablesSQL.
type channelReload struct {
	Channel  string
	Reloaded time.Time
	Broken   bool
}

// WatchTables makes the subscribers of a streamed table reload after a change that fires no trigger,
// such as the removal of a partition; see functions/77_table_watch.sql. It returns nil when ctx ends.
func (s *Store) WatchTables(ctx context.Context, subscribed SubscribedScopes) error {
	loop := s.loops.Add("table_watch")
	w := tableWatch{store: s, subscribed: subscribed}
	for pause := tableWatchInterval; wait.Sleep(ctx, pause); {
		start := time.Now()
		loop.Begin()
		err := w.check(ctx)
		loop.End(err)
		pause = tableWatchInterval
		if err == nil {
			pause = min(max(pause, tableWatchPauseFactor*time.Since(start)), tableWatchMaxPause)
		}
	}
	return nil
}

func (w *tableWatch) check(ctx context.Context) error {
	s, c := w.store, w.store.committer
	conn, err := c.acquire(ctx)
	if err != nil {
		return unavailable(err)
	}
	defer conn.Release()
	var reloads []channelReload
	err = s.runTaskTransaction(ctx, conn, watchTablesSQL, []any{c.lockTimeoutMillis(0)}, func(rows pgx.Rows) (err error) {
		reloads, err = pgx.CollectRows(rows, pgx.RowToStructByPos[channelReload])
		return err
	}, nil)
	handled := map[channelReload]map[string]bool{}
	for _, r := range reloads {
		current := map[string]bool{}
		var scopes []string
		for _, scope := range w.subscribed(r.Channel) {
			if current[scope] = true; r.Broken || !w.handled[r][scope] {
				scopes = append(scopes, scope)
			}
		}
		if len(scopes) > 0 {
			args := []any{r.Channel, scopes, r.Broken, c.lockTimeoutMillis(0)}
			err = errors.Join(err, s.runTaskTransaction(ctx, conn, reloadScopesSQL, args, pgx.Rows.Err, nil))
		}
		handled[r] = current
	}
	if err == nil {
		w.handled = handled
	}
	_, err = classifyTxError(err)
	return err
}
