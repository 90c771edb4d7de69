// Command orders serves a live dashboard of a PostgreSQL table. It also starts a Fanfare
// server and simulates a shop that changes the table.
//
// schema.sql defines the trigger that publishes row changes, server.go serves a snapshot
// of the table, and static/orders.js subscribes to later changes. See README.md for a
// walkthrough.
package main

import (
	"context"
	"flag"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/examples/internal/launch"
)

var interval = flag.Duration("interval", 700*time.Millisecond, "time between simulated changes; 0 creates only the initial orders")

var dashboard = launch.Page{
	Name: "orders", Port: 7494, Static: static, SetupSQL: schema, AddRoutes: addRoutes,
	Simulate: func(ctx context.Context, pool *pgxpool.Pool) { simulate(ctx, pool, *interval) },
}

func main() { dashboard.Main() }
