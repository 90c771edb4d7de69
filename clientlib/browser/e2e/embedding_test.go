//go:build e2e

package e2e

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const embeddingGuide = "docs/guides/embedding.md"

// startEmbeddingGuide builds and starts the guide's application, with its optional live maps, and
// returns its URL.
func startEmbeddingGuide(t *testing.T, database string) string {
	p := project{dir: t.TempDir()}
	for _, file := range testenv.ReadDoc(t, embeddingGuide).Files("") {
		p.write(t, file.Name, file.Code)
	}
	p.write(t, "main.go", strings.NewReplacer(
		"sse.Config{", "sse.Config{AuthorizeWatch: app.authorizeWatch, ",
		"app.addRoutes(mux)", `app.addRoutes(mux); mux.Handle("/v1/watch", events)`,
	).Replace(p.read(t, "main.go")))
	sources, err := filepath.Glob(filepath.Join(p.dir, "*.go"))
	require.NoError(t, err)
	binary, address := filepath.Join(p.dir, "shop"), testenv.FreeAddress(t)
	// The working directory is in this module, which provides the dependencies.
	output, err := exec.Command("go", append([]string{"build", "-ldflags=-s -w", "-o", binary}, sources...)...).CombinedOutput()
	require.NoError(t, err, "%s", output)

	cmd := exec.Command(binary)
	cmd.Dir, cmd.Env = p.dir, append(os.Environ(), "DATABASE_URL="+database, "ADDRESS="+address)
	servicetest.Launch(t, cmd)
	testenv.Eventually(t, "a healthy application", func() bool {
		response, err := http.Get("http://" + address + "/healthz")
		return err == nil && response.Body.Close() == nil && response.StatusCode == http.StatusOK
	})
	pgtest.Exec(t, pgtest.Dial(t, database), p.read(t, "schema.sql"))
	return "http://" + address
}

func TestEmbeddingGuide_LiveMap(t *testing.T) {
	t.Parallel()
	database := pgtest.NewDatabase(t)
	url, db := startEmbeddingGuide(t, database), pgtest.Dial(t, database)
	pgtest.Exec(t, db, "select fanfare.publish('orders', scope, 'x') from unnest('{acme/17,acme-corp/17}'::text[]) scope")
	page := browsertest.Start(t).Open(url + "/login?tenant=acme&user=ann")
	page.Allow(`favicon|status of 403`)
	page.Run(`import('/fanfare.js').then(({ Client }) => {
	  const client = new Client();
	  window.maps = {};
	  for (const prefix of ['acme/', 'acme', 'acme-corp/', '']) {
	    client.liveMap({ channel: 'orders', prefix }, {
	      onchange: ({ data, error }) => { maps[prefix] = error ? 'refused' : [...data.keys()].join(); },
	    });
	  }
	})`)
	page.Wait("a result for each prefix", `Object.values(window.maps ?? {}).filter(Boolean).length === 4`, "maps")
	require.Equal(t, map[string]string{"acme/": "acme/17", "acme": "refused", "acme-corp/": "refused", "": "refused"},
		browsertest.Eval[map[string]string](page, "maps"))

	pgtest.Exec(t, db, "select fanfare.publish('orders', 'acme/18', 'x'), fanfare.close_stream('orders', 'acme/17')")
	page.Wait("the changes", `maps['acme/'] === 'acme/18'`, "maps")
}

// watchTwice subscribes twice to a tenant's stream. Each element of window.watches records the
// ephemeral frames of one subscription, and whatever interrupts it after it has opened. It ignores
// EPHEMERAL_MAYBE_MISSED, which a renewal reports if the old connection happens to lag.
const watchTwice = `import('/fanfare.js').then(({ Client }) => {
  const client = new Client();
  window.watches = [0, 1].map(() => {
    const watch = { open: false, frames: [], interruptions: [] };
    client.subscribe({ channel: 'orders', scope: %q }, {
      from: 'live',
      onframe: (frame) => frame.ephemeral && watch.frames.push(Number(frame.text)),
      ongap: (gap) => gap.reason === 'EPHEMERAL_MAYBE_MISSED' || watch.interruptions.push(gap.reason),
      onstatus: ({ state }) => state === 'open' ? (watch.open = true) : watch.open && watch.interruptions.push(state),
    });
    return watch;
  });
})`

// The test uses the guide's own durations, so it takes over a minute, mostly idle.
func TestEmbeddingGuide(t *testing.T) {
	t.Parallel()
	database := pgtest.NewDatabase(t)
	url, db := startEmbeddingGuide(t, database), pgtest.Dial(t, database)
	acme, globex := browsertest.Start(t).Open(url+"/login?tenant=acme&user=ann"), browsertest.Start(t).Open(url+"/login?tenant=globex&user=bo")
	pgtest.Exec(t, db, example(t, embeddingGuide, "'Anvil'")+"insert into orders (tenant, item) values ('globex', 'Globe')")
	awaitTexts(t, acme, "li", "Anvil")
	awaitTexts(t, globex, "li", "Globe")

	for page, tenant := range map[*browsertest.Page]string{acme: "acme", globex: "globex"} {
		page.Allow(`favicon`)
		page.Run(fmt.Sprintf(watchTwice, tenant))
		page.Wait("both subscriptions", `watches.every(({ open }) => open)`, "watches")
	}
	globex.Allow(`status of 401`)
	pgtest.Exec(t, db, "delete from sessions where tenant = 'globex'")

	// Publish until both connections are older than MaxAge.
	sent := 0
	for end := time.Now().Add(62 * time.Second); time.Now().Before(end); time.Sleep(50 * time.Millisecond) {
		sent++
		pgtest.Exec(t, db, "select fanfare.publish_ephemeral('orders', tenant, $1::int::text) from unnest('{acme,globex}'::text[]) tenant", sent)
	}
	acme.Wait("every frame", fmt.Sprintf(`watches.every(({ frames }) => new Set(frames).size === %d)`, sent), "watches.map((w) => [w.frames.length, w.interruptions])")
	require.Empty(t, browsertest.Eval[[]string](acme, `watches.flatMap(({ interruptions }) => interruptions)`))
	pgtest.Exec(t, db, "insert into orders (tenant, item) values ('acme', 'Rocket')")
	awaitTexts(t, acme, "li", "Anvil", "Rocket")

	globex.Wait("an error", `/401|sign in/.test(notice.textContent)`, "document.body.innerText")
	globex.Wait("the end of both subscriptions", `watches.every(({ interruptions }) => interruptions.at(-1) === 'ended')`, "watches.map((w) => w.interruptions)")
	require.Less(t, browsertest.Eval[int](globex, `Math.max(...watches.flatMap(({ frames }) => frames))`), sent)
}
