package integration

import (
	"context"
	"errors"
	"os"
	"regexp"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/fanfaretest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// The next two functions are the example in docs/guides/subscribing.md.

func followOrder(ctx context.Context, db *pgxpool.Pool, client *clientlib.Client, id string, show func(string)) error {
	for {
		err := loadAndSubscribe(ctx, db, client, id, show)
		if _, gap := errors.AsType[*clientlib.GapError](err); !gap {
			return err
		}
		time.Sleep(time.Second) // Repeated gaps must not overload the database.
	}
}

func loadAndSubscribe(ctx context.Context, db *pgxpool.Pool, client *clientlib.Client, id string, show func(string)) error {
	var head, state string
	if err := db.QueryRow(ctx, "select fanfare.head('orders', $1)", id).Scan(&head); err != nil {
		return err
	}
	if err := db.QueryRow(ctx, "select state from orders where id = $1", id).Scan(&state); err != nil {
		return err
	}
	show(state)

	position, err := clientlib.ParsePosition(head)
	if err != nil {
		return err
	}
	sub := client.Subscribe(ctx, clientlib.Stream{Channel: "orders", Scope: id}, clientlib.After(position))
	defer sub.Close()
	for frame, err := range sub.Frames(ctx) {
		if err != nil {
			return err
		}
		show(string(frame.Payload))
	}
	return nil // The stream was closed or sealed.
}

func TestLoadThenSubscribe_MatchesGuide(t *testing.T) {
	guide, err := os.ReadFile("../../docs/guides/subscribing.md")
	require.NoError(t, err)
	source, err := os.ReadFile("reload_test.go")
	require.NoError(t, err)
	example := regexp.MustCompile(`(?ms)^func followOrder.*?^func loadAndSubscribe.*?^}$`)
	require.Regexp(t, example, string(source))
	require.Equal(t, example.FindString(string(source)), example.FindString(string(guide)))
}

// afterQuery is a pgx.QueryTracer that runs once each query's result has been read.
type afterQuery func()

func (afterQuery) TraceQueryStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceQueryStartData) context.Context {
	return ctx
}

func (f afterQuery) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) { f() }

func TestLoadThenSubscribe_EndsWithCurrentState(t *testing.T) {
	parallel(t)
	change := func(state string) string {
		return "update orders set state = '" + state + "'; select fanfare.publish('orders', '7', state) from orders;"
	}
	overflow := change("paid") + change("packed") // the backlog holds one frame
	for name, test := range map[string]struct {
		before     string
		afterReads []string // the SQL to commit after each of the example's reads; a load has two
		want       []string
	}{
		"commit between the reads":         {change("paid"), []string{change("shipped"), ""}, []string{"shipped", "shipped"}},
		"commit after the reads":           {change("paid"), []string{"", change("shipped")}, []string{"paid", "shipped"}},
		"stream created between the reads": {"", []string{change("paid"), ""}, []string{"paid", "paid"}},
		"stream created after the reads":   {"", []string{"", change("paid")}, []string{"new", "paid"}},
		"all frames expired":               {overflow + "select fanfare.trim_stream('orders', '7')", []string{"", ""}, []string{"packed"}},
		"publish during the reload":        {"", []string{"", overflow, change("shipped"), ""}, []string{"new", "shipped", "shipped"}},
		"publish after the reload":         {"", []string{"", overflow, "", change("shipped")}, []string{"new", "packed", "shipped"}},
	} {
		t.Run(name, func(t *testing.T) {
			parallel(t)
			url := pgtest.NewDatabase(t)
			server, writer := fanfaretest.StartPostgreSQL(t, url), pgtest.Dial(t, url)
			pgtest.Exec(t, writer, `create table orders as select 7 as id, 'new' as state;
				select fanfare.set_policy('orders', backlog => 1);`+test.before)

			cfg, err := pgxpool.ParseConfig(url)
			require.NoError(t, err)
			reads := 0
			cfg.ConnConfig.Tracer = afterQuery(func() {
				if reads++; reads > len(test.afterReads) {
					return
				}
				sql := test.afterReads[reads-1]
				if reads == len(test.afterReads) {
					sql += "select fanfare.seal_stream('orders', '7')" // makes the example return
				}
				// A fatal failure here would keep the connection, and block Close.
				_, err := writer.Exec(t.Context(), sql)
				assert.NoError(t, err)
			})
			db, err := pgxpool.NewWithConfig(t.Context(), cfg)
			require.NoError(t, err)
			defer db.Close()

			var shown []string
			require.NoError(t, followOrder(clienttest.Context(t), db, server.Client, "7", func(state string) { shown = append(shown, state) }))
			require.Equal(t, test.want, shown)
		})
	}
}
