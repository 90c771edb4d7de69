//go:build e2e

package e2e

import (
	"encoding/json"
	"fmt"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
)

const mapGuide = "docs/guides/live-maps.md"

// grant gives later tokens the permissions of the map guide's example that contains text.
func (s *site) grant(text string) {
	s.t.Helper()
	s.locked(func() { s.permissions = json.RawMessage(example(s.t, mapGuide, text)) })
}

func testCouriers(t *testing.T, s *site) {
	s.grant(`"channel": "couriers"`)
	s.exec(example(t, mapGuide, "set_policy('couriers'"))
	awaitCouriers := func(page *browsertest.Page, n int, condition string) {
		t.Helper()
		page.Wait(fmt.Sprint(n, " couriers"), fmt.Sprintf(`document.querySelectorAll('svg[opacity="1"] circle').length === %d && %s`, n, condition), "document.body.innerHTML")
	}
	open := func(browser *browsertest.Browser, tenant string) *browsertest.Page {
		page := browser.Open(s.url + "/maps.html?user=ann")
		page.Run(fmt.Sprintf(`showCouriers(%q)`, tenant))
		return page
	}
	browser := browsertest.Start(t)
	page := open(browser, "acme")
	awaitCouriers(page, 1, "true")

	// The guide's courier has been still for an hour, while the others have sent more than a default backlog.
	const still = `document.querySelector('circle[cx="40"][cy="25"]')`
	s.exec(`update fanfare.channel_frames set created = created - interval '1 hour'`)
	move := func(y int) {
		s.exec(`select fanfare.send_json('couriers', 'acme/' || n, jsonb_build_object('x', n % 100, 'y', $1::int)) from generate_series(101, 299) n`, y)
	}
	for y := range 6 {
		move(y)
	}
	s.exec(`select fanfare.send_json('couriers', 'globex/1', '{"x": 1, "y": 1}')`)
	awaitCouriers(page, 200, `document.querySelectorAll('[cy="5"]').length === 199 && `+still)
	page.Close()
	page = open(browser, "acme")
	awaitCouriers(page, 200, still)

	page.Allow(`net::ERR_`)
	s.stop()
	page.Wait("the stale map", `document.querySelectorAll('svg[opacity="0.3"] circle').length === 200`)
	move(6)
	s.serve(s.flags...)
	awaitCouriers(page, 200, `document.querySelectorAll('[cy="6"]').length === 199 && `+still)

	s.exec(example(t, mapGuide, "close_stream"))
	awaitCouriers(page, 199, "!"+still)
	page.Run(`{ const draw = (data) => (window.drawn = data.size);` + example(t, mapGuide, "client.liveMap") + `}`)
	page.Wait("the map without React", `window.drawn === 199`)

	page.Run(`showCouriers('globex')`)
	require.Contains(t, page.Text("[role=alert]"), "permission denied")
	awaitCouriers(page, 0, "true")
}

func testUnreadCounts(t *testing.T, s *site) {
	s.grant(`"channel": "inbox"`)
	s.exec(example(t, mapGuide, "set_policy('inbox'"))
	send := example(t, mapGuide, "send('inbox'")
	s.exec(send + send)
	var devices [2]*browsertest.Page
	for i := range devices {
		devices[i] = browsertest.Start(t).Open(s.url + "/maps.html?user=ann")
		devices[i].Run(`showInbox('acme/ann/')`)
	}
	awaitUnread := func(n int) {
		t.Helper()
		for _, page := range devices {
			awaitTexts(t, page, "button", fmt.Sprintf("Pizza at noon? (%d)", n))
		}
	}
	awaitUnread(2)
	s.awaitMetric("fanfare_sse_connections", len(devices))
	devices[0].Click("button")
	awaitUnread(0)
	s.exec(`select fanfare.rotate_origin()`) // as a database restart does
	s.exec(send)
	awaitUnread(1)
	s.exec(`select fanfare.close_stream('inbox', 'acme/ann/lunch')`)
	s.exec(send + send + send)
	awaitUnread(3)
}

// testMapCredentials watches with a cookie, and with URLs from the README's signUrl.
func testMapCredentials(t *testing.T, s *site) {
	s.grant(`"channel": "couriers"`)
	s.stop()
	key := filepath.Join(t.TempDir(), "key")
	project{dir: filepath.Dir(key)}.write(t, "key", "fedcba9876543210fedcba9876543210")
	s.serve(append(s.flags, "--http-cookie", "token", "--signed-url-key-file", key)...)
	s.exec(example(t, mapGuide, "set_policy('couriers'"))
	page := browsertest.Start(t).Open(s.url + "/maps.html?user=ann")
	page.Allow(`status of 403`)
	page.Run(fmt.Sprintf(`(async () => {
		const [server, token] = [%q, await (await window.fetch('/api/token')).text()];
		document.cookie = 'token=' + token;
		const fetch = (path, init) => window.fetch(server + path, { ...init, headers: { ...init.headers, Authorization: 'Bearer ' + token } });
		%s
		window.maps = [new Client({ server, signUrl }), new Client({ server, credentials: 'include' })]
			.flatMap((client) => ['acme/', 'globex/'].map((prefix) => client.liveMap({ channel: 'couriers', prefix })));
	})()`, s.fanfareURL, example(t, "clientlib/browser/README.md", "function signUrl")))
	const results = `maps.map(({ state }) => state.error?.reason ?? state.data.get('acme/17')?.value.x).join()`
	page.Wait("the maps", results+` === '40,PERMISSION_DENIED,40,PERMISSION_DENIED'`, results)
}
