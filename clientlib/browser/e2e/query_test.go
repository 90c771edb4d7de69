//go:build e2e

package e2e

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// newRole creates a role without privileges. Roles belong to the server, which tests share.
func (s *site) newRole() string {
	role := "app_" + strings.ToLower(rand.Text())
	s.exec(`create role ` + role)
	conn := pgtest.Dial(s.t, s.database)
	s.t.Cleanup(func() {
		_, err := conn.Exec(context.Background(), `drop owned by `+role+`; drop role `+role)
		assert.NoError(s.t, err)
	})
	return role
}

// viewsSchema adds a joined table and row-level security to the guide's schema. %[1]s is the
// application's role.
const viewsSchema = `
	truncate tickets;
	create table queues (id int primary key, tenant_id text not null, name text not null, archived boolean default false);
	select fanfare.stream_table('queues', 'tickets', '{tenant_id}');
	alter table tickets add queue int, add priority int, add private_to text;
	insert into queues select i, 'tenant' || i %% 3, 'queue' || i from generate_series(0, 8) i;
	insert into tickets select i, 'tenant' || i %% 3, 'ticket' || i, false, i %% 9, i %% 10 from generate_series(0, 299) i;

	alter table tickets enable row level security;
	create policy visible on tickets
	  using (tenant_id = current_setting('app.tenant') and (private_to is null or private_to = current_setting('app.user')));
	grant select on tickets, queues to %[1]s`

const viewSQL = `
	select t.title || '@' || q.name as title from tickets t join queues q on q.id = t.queue
	 where not t.closed and not q.archived and t.priority = $1::text::int order by t.title desc, t.id limit 5`

// viewWrites each change one random row, with the ID $1 or the remainder of it.
var viewWrites = []string{
	`update tickets set title = left(md5(random()::text), 6) where id = $1`,
	`update tickets set closed = random() < 0.3, priority = floor(random() * 10) where id = $1`,
	`update tickets set private_to = (array['ann', 'bo', null])[1 + floor(random() * 3)] where id = $1`,
	`update tickets set queue = (queue + 1) % 9, tenant_id = 'tenant' || (queue + 1) % 3 where id = $1`,
	`delete from tickets where id = $1 and random() < 0.3`,
	`insert into tickets values ($1::int, 'tenant' || $1 % 3, 'new', false, $1 % 9, $1 % 10) on conflict do nothing`,
	`update queues set name = left(md5(random()::text), 3), archived = random() < 0.2 where id = $1 % 9`,
}

// testConvergence shows ten views to each of three tenants. Whenever the writers stop, every
// view must become equal to its query.
func testConvergence(t *testing.T, s *site) {
	const tenants, viewsPerTenant, writers = 3, 10, 4
	role := s.newRole()
	s.exec(fmt.Sprintf(viewsSchema, role))
	query := func(ctx context.Context, user, tenant, priority string) (result []struct {
		Title string `json:"title"`
	}, err error,
	) {
		err = pgx.BeginFunc(ctx, s.db, func(tx pgx.Tx) error {
			_, err := tx.Exec(ctx, `select set_config('role', $1, true), set_config('app.user', $2, true), set_config('app.tenant', $3, true)`, role, user, tenant)
			if err != nil {
				return err
			}
			return tx.QueryRow(ctx, asJSON(viewSQL), priority).Scan(&result)
		})
		return result, err
	}
	var fetches, failures, writes atomic.Int64
	random := testenv.NewRandom(t)
	s.mux.HandleFunc("GET /api/view", func(w http.ResponseWriter, r *http.Request) {
		fetches.Add(1)
		user, tenant := session(r)
		rows, err := query(r.Context(), user, tenant, r.FormValue("priority"))
		// The delay lets changes commit while their predecessor's result is in transit.
		time.Sleep(random.Duration(100 * time.Millisecond))
		if err != nil || random.IntN(5) == 0 {
			failures.Add(1)
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		_ = json.NewEncoder(w).Encode(rows)
	})

	var pages []*browsertest.Page
	for i := range tenants {
		page := browsertest.Start(t).Open(fmt.Sprintf("%s/?user=ann&tenant=tenant%d", s.url, i))
		page.Allow(`status of 503|net::ERR_`)
		page.Run(fmt.Sprintf(`views().then((v) => v.showQueries(%d))`, viewsPerTenant))
		pages = append(pages, page)
	}
	awaitViews := func() {
		t.Helper()
		for i, page := range pages {
			var want []string
			for priority := range viewsPerTenant {
				rows, err := query(t.Context(), "ann", fmt.Sprint("tenant", i), fmt.Sprint(priority))
				require.NoError(t, err)
				var titles []string
				for _, row := range rows {
					titles = append(titles, row.Title)
				}
				want = append(want, strings.Join(titles, ","))
			}
			page.Wait("the views", fmt.Sprintf(`texts('output').join(';') === %q`, strings.Join(want, ";")), `texts('output').join(';')`)
		}
	}
	whileWriting := func(f func()) {
		var wg sync.WaitGroup
		var stopped atomic.Bool
		defer wg.Wait()
		defer stopped.Store(true)
		for range writers {
			wg.Go(func() {
				for ; !stopped.Load(); time.Sleep(random.Duration(40 * time.Millisecond)) {
					_, err := s.db.Exec(t.Context(), viewWrites[random.IntN(len(viewWrites))], random.IntN(300))
					assert.NoError(t, err)
					writes.Add(1)
				}
			})
		}
		f()
	}
	pause := func() { time.Sleep(testenv.Scale(time.Second, 10*time.Second)) }

	awaitViews()
	whileWriting(pause)
	awaitViews()
	for range testenv.Scale(0, 2) {
		whileWriting(func() {
			pause()
			s.server.Kill()
			pause()
			s.serve(s.flags...)
			pause()
		})
		awaitViews()
	}
	// The writers stop during the last outage, so no later signal can hide a lost one.
	whileWriting(func() {
		s.server.Kill()
		pause()
	})
	s.serve(s.flags...)
	awaitViews()
	t.Logf("%d writes, %d fetches, %d of them failed", writes.Load(), fetches.Load(), failures.Load())
}

// testRecipe runs one of the guide's recipes for query caches.
func testRecipe(t *testing.T, s *site, show string) {
	var fail, slow atomic.Bool
	s.mux.HandleFunc("GET /api/recipe", func(w http.ResponseWriter, r *http.Request) {
		if fail.Swap(false) {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		// A slow fetch takes longer than the client's interval between fetches.
		s.respond(w, r, `select json_agg(t) from tickets t, pg_sleep(1.3 * $1::bool::int) where id = 1`, slow.Load())
	})
	rename := func(title string) { s.exec(`update tickets set title = $1 where id = 1`, title) }
	page := browsertest.Start(t).Open(s.url + "/?user=ann")
	page.Allow(`status of 503`)

	// The library's own first fetch began before the subscription, and ends last.
	page.Run(`views().then((v) => v.` + show + `())`)
	awaitTexts(t, page, "output", "Printer")
	page.Run(`void until(() => (window.stale ||= texts('output')[0] === 'stale')); finishFirstFetch([{title: 'stale'}])`)

	fail.Store(true)
	rename("retried")
	awaitTexts(t, page, "output", "retried")
	require.False(t, fail.Load())

	slow.Store(true)
	testenv.Eventually(t, "an update while changes come faster than results", func() bool {
		rename(rand.Text())
		return browsertest.Eval[bool](page, `texts('output')[0] !== 'retried'`)
	})
	slow.Store(false)
	rename("last")
	awaitTexts(t, page, "output", "last")
	require.False(t, browsertest.Eval[bool](page, `window.stale`))
}
