//go:build e2e

package main

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { os.Exit(browsertest.Run(postgresMain{m})) }

// postgresMain lets TestMain use both browsertest.Run and pgtest.Run: browsertest.Run
// calls its Run method, which runs the tests through pgtest.Run.
type postgresMain struct{ m *testing.M }

func (p postgresMain) Run() int { return pgtest.Run(p.m) }

func TestDashboard_MatchesTable(t *testing.T) {
	example := dashboard
	example.Database, example.Binary, example.Port, *interval = pgtest.NewDatabase(t), testenv.Build(t, "cmd/fanfare"), 0, 0
	var out testenv.Logs
	var wg sync.WaitGroup
	wg.Go(func() { assert.NoError(t, example.Run(t.Context(), &out)) })
	t.Cleanup(wg.Wait)
	testenv.Eventually(t, "the demo is ready", func() bool { return out.String() != "" })
	page := browsertest.Start(t).Open(regexp.MustCompile(`http\S+`).FindString(out.String()))
	defer page.Close()
	page.Wait("the simulated orders", `document.querySelector('.live') && document.querySelectorAll('#shipped li').length === 5`)

	// Set FANFARE_SCREENSHOTS to the path of docs/images to update the README's screenshot.
	if dir := os.Getenv("FANFARE_SCREENSHOTS"); dir != "" {
		page.SetViewport(1100, 790, false)
		page.EmulateMedia("prefers-color-scheme", "light")
		page.Run(`document.getAnimations().forEach((animation) => animation.finish())`)
		page.Screenshot(filepath.Join(dir, "orders.png"))
	}

	conn := pgtest.Dial(t, example.Database)
	const (
		// Both list the orders, followed by the total price of each status.
		storedOrdersSQL = `select concat_ws(',',
			(select string_agg(format('%s #%s %s $%s', status, id, left(item, 20), price), ',' order by status <> 'placed', status, id desc) from shop.orders),
			(select string_agg('$' || (select coalesce(sum(price), 0.00) from shop.orders where status = s), ',') from unnest('{placed,paid,shipped}'::text[]) s))`
		shownOrdersJS = `[...[...document.querySelectorAll('li')].map(({children: [item, price, details]}) =>
				[item.closest('section').id, details.textContent.split(' ')[0], item.textContent.slice(0, 20), price.textContent].join(' ')),
			...[...document.querySelectorAll('.total')].map((total) => total.textContent)].map((text) => text.replaceAll(',', '')).join()`
	)
	for _, step := range []struct {
		sql           string
		wantSnapshots int // total number of times that the page has fetched /snapshot
	}{
		{`insert into shop.orders (customer, item, price) values ('Ann', '<i>Tuba</i>', 100)`, 1},
		// JavaScript numbers would merge these IDs and round the first price.
		{`insert into shop.orders values (1234567890123456789, 'Ben', 'Organ', 12345678901234567.89), (1234567890123456790, 'Ben', 'Reed', 0.10)`, 1},
		{`begin; delete from shop.orders; rollback; update shop.orders set status = 'paid' where status = 'placed'`, 1},
		{`delete from shop.orders where status = 'shipped'`, 1},
		// This row is too large for a frame, so the page must load a new snapshot.
		{`update fanfare.settings set max_frame_bytes = 4096; update shop.orders set item = repeat('x', 4096) where customer = 'Ann'`, 2},
	} {
		pgtest.Exec(t, conn, step.sql)
		var want string
		require.NoError(t, conn.QueryRow(t.Context(), storedOrdersSQL).Scan(&want))
		page.Wait(step.sql, fmt.Sprintf("%s === %q && performance.getEntriesByName(origin + '/snapshot').length === %d", shownOrdersJS, want, step.wantSnapshots), shownOrdersJS)
	}
}
