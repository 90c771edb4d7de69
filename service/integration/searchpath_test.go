package integration

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/embedded"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// Every way to run Fanfare gets a search_path on which traps hide the built-in functions, operators
// and types. Package compat repeats this with PgBouncer.
func TestSearchPath_IsIgnoredByEveryCommand(t *testing.T) {
	parallel(t)
	for _, route := range []string{"direct", "pooled"} {
		t.Run(route, func(t *testing.T) {
			t.Parallel()
			database := pgtest.NewDatabase(t)
			require.NoError(t, pgtest.SetTraps(database))
			proxy := pgtest.Proxy(t, database)
			if route == "pooled" {
				proxy.HidePID()
			}
			url := proxy.URL(database) + "&search_path=" + pgtest.TrapPath

			for _, command := range []string{"migrate", "migrate", "rotate-origin"} {
				output, err := servicetest.Command(t, command, "--store", url).CombinedOutput()
				require.NoError(t, err, "%s", output)
			}
			app := pgtest.Dial(t, database)
			pgtest.Exec(t, app, "create table orders (); select fanfare.stream_table('orders')")
			requireDelivery := func(client *clientlib.Client) {
				pgtest.Exec(t, app, "select fanfare.trim_stream('orders', ''); insert into orders default values")
				sub := client.Subscribe(t.Context(), clientlib.Stream{Channel: "orders"}, clientlib.Oldest())
				for delivered := false; !delivered; {
					event, err := sub.Next(clienttest.Context(t))
					require.NoError(t, err)
					_, delivered = event.(*clientlib.Frame)
				}
			}
			for _, flags := range [][]string{{"--backlog", "10", "--max-frame-bytes", "8192"}, {"--poll-interval", "100ms"}} {
				server, address := servicetest.Serve(t, append(flags, "--store", url)...)
				requireDelivery(clienttest.New(t, address))
				require.NotContains(t, server.Log(), "SQLSTATE")
				server.Kill()
			}
			server, err := embedded.Start(t.Context(), embedded.Config{Database: url})
			require.NoError(t, err)
			defer server.Close()
			requireDelivery(server.Client())

			require.NoError(t, pgbacklog.Admit(t.Context(), pgbacklog.Config{URL: url}, func(context.Context) error { return nil }))
			results := servicetest.RunDoctor(t, url)
			require.NotRegexp(t, "fail:|skip:", fmt.Sprint(results))
			require.Contains(t, results["pooler"], map[string]string{"direct": "no pooler", "pooled": "points to a pooler"}[route])
			pgtest.RequireNoTrapCalled(t, database)
		})
	}
}
