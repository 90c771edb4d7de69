//go:build e2e

package main

import (
	"fmt"
	"os"
	"regexp"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib/browser/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { os.Exit(browsertest.Run(postgresMain{m})) }

type postgresMain struct{ m *testing.M }

func (p postgresMain) Run() int { return pgtest.Run(p.m) }

func TestDashboard_MatchesTable(t *testing.T) {
	cfg := config{database: pgtest.NewDatabase(t), binary: testenv.Build(t, "cmd/fanfare"), interval: time.Hour}
	var out testenv.Logs
	var wg sync.WaitGroup
	wg.Go(func() { assert.NoError(t, run(t.Context(), cfg, &out)) })
	t.Cleanup(wg.Wait)
	testenv.Eventually(t, "the demo is ready", func() bool { return out.String() != "" })
	page := browsertest.Start(t).Open(regexp.MustCompile(`http\S+`).FindString(out.String()))
	defer page.Close()
	page.Wait("the simulated orders", `document.querySelector('.live') && document.querySelectorAll('#shipped li').length === 5`)

	conn := pgtest.Dial(t, cfg.database)
	const (
		stored = `select string_agg(status || ' ' || left(item, 20), ',' order by status <> 'placed', status, id desc) from shop.orders`
		shown  = `[...document.querySelectorAll('li b')].map((b) => b.closest('section').id + ' ' + b.textContent.slice(0, 20)).join()`
	)
	for _, step := range []struct {
		sql       string
		snapshots int
	}{
		{`insert into shop.orders (customer, item, cents) values ('Ann', '<i>Tuba</i>', 100)`, 1},
		{`begin; delete from shop.orders; rollback; update shop.orders set status = 'paid' where status = 'placed'`, 1},
		{`delete from shop.orders where status = 'shipped'`, 1},
		{`update fanfare.settings set max_frame_bytes = 2048; update shop.orders set item = repeat('x', 2048) where customer = 'Ann'`, 2},
	} {
		pgtest.Exec(t, conn, step.sql)
		var want string
		require.NoError(t, conn.QueryRow(t.Context(), stored).Scan(&want))
		page.Wait(step.sql, fmt.Sprintf("%s === %q && performance.getEntriesByName(origin + '/snapshot').length === %d", shown, want, step.snapshots), shown)
	}
}
