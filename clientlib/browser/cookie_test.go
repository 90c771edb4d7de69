//go:build e2e

package browser_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
)

// onReplicaAndEdge runs a test with two sites, which forward to a replica and to an edge. A site's
// home page signs the browser in with a cookie.
func onReplicaAndEdge(t *testing.T, test func(t *testing.T, site http.Handler)) {
	secret := filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(secret, []byte(strings.Repeat("k", 32)), 0o600))
	output, err := servicetest.Command(t, "token", "--jwt-secret-file", secret, "--subject=ann", "--edge", "--subscribe=*", "--presence=*").Output()
	require.NoError(t, err)
	token := strings.TrimSpace(string(output))
	for _, name := range []string{"replica", "edge"} {
		t.Run(name, func(t *testing.T) {
			process, address := servicetest.Serve(t, "--store=sqlite::memory:", "--jwt-secret-file", secret, "--http-cookie=session")
			if name == "edge" {
				cmd := servicetest.Command(t, "edge", "--http=127.0.0.1:0", "--server", address, "--jwt-secret-file", secret, "--http-cookie=session")
				cmd.Env = append(cmd.Env, "FANFARE_TOKEN="+token)
				process = servicetest.Launch(t, cmd)
			}
			match, err := process.AwaitOutput(t.Context(), `health on http://([^/]+)/`)
			require.NoError(t, err)
			site := http.NewServeMux()
			site.Handle("/", httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: match[1]}))
			site.HandleFunc("/{$}", func(w http.ResponseWriter, _ *http.Request) {
				http.SetCookie(w, &http.Cookie{Name: "session", Value: token, HttpOnly: true, SameSite: http.SameSiteLaxMode})
				fmt.Fprint(w, `<!doctype html><link rel="icon" href="data:,">`)
			})
			test(t, site)
		})
	}
}

// requireScriptsJoin joins with EventSource and then with fetch, and checks the list of members.
func requireScriptsJoin(t *testing.T, page *browsertest.Page) {
	t.Helper()
	page.Run(`new Promise((resolve, reject) => {
		Object.assign(new EventSource("/v1/events/chat/room?join=EventSource"), {onopen: resolve, onerror: reject});
	})`)
	require.Equal(t, []string{"EventSource"}, memberInfos(page))
	page.Run(`fetch("/v1/events/chat/room?join=fetch").then((response) => { window.response = response; })`)
	require.Equal(t, []string{"fetch"}, memberInfos(page))
}

func memberInfos(page *browsertest.Page) []string {
	return browsertest.Eval[[]string](page, `fetch("/v1/presence?channel=chat&scope=room")
		.then((response) => response.json()).then(({members}) => members.map(({info}) => info))`)
}

func TestCookie_LinkFromAnotherSiteCannotJoin(t *testing.T) {
	t.Parallel()
	onReplicaAndEdge(t, func(t *testing.T, site http.Handler) {
		server := httptest.NewServer(site)
		t.Cleanup(server.Close)
		browser := browsertest.Start(t)
		// Browsers send no Sec-Fetch headers to the second host.
		for _, host := range []string{"127.0.0.1", browsertest.InsecureHost} {
			origin := strings.Replace(server.URL, "127.0.0.1", host, 1)
			home := browser.Open(origin)
			attacker := browser.Open(strings.Replace(server.URL, "127.0.0.1", "localhost", 1))
			attacker.Allow("status of 40[34]")
			attacker.Run(`location = "` + origin + `/v1/events/chat/room?join=forged"`)
			attacker.Wait("a response", `document.body.innerText`)
			require.Equal(t, http.StatusForbidden, browsertest.Eval[int](attacker, `performance.getEntriesByType("navigation")[0].responseStatus`), host)
			require.NotContains(t, memberInfos(home), "forged")
			requireScriptsJoin(t, home)
		}
	})
}

func TestCookie_BehindBasicAuthentication(t *testing.T) {
	t.Parallel()
	onReplicaAndEdge(t, func(t *testing.T, site http.Handler) {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if _, _, ok := r.BasicAuth(); !ok {
				w.Header().Set("WWW-Authenticate", `Basic realm="staging"`)
				w.WriteHeader(http.StatusUnauthorized)
				return
			}
			site.ServeHTTP(w, r)
		}))
		t.Cleanup(server.Close)
		browser := browsertest.Start(t)
		browser.Open(strings.Replace(server.URL, "//", "//staging:password@", 1)) // the browser remembers the password
		page := browser.Open(server.URL)
		requireScriptsJoin(t, page)
	})
}
