//go:build e2e && compat

package browser_test

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const (
	newsPath = "/v1/events/news/sport"
	newsText = "one\ntwo\nlines\nthree\nfour\n"
)

// thirdPartyClient describes how to run a snippet from docs/guides/sse-clients.md.
type thirdPartyClient struct {
	// command runs the snippet from standard input. If it is empty, the snippet runs in Chromium.
	command []string
	// scripts lists the JavaScript files that an HTML snippet needs. If it is nil, a browser
	// snippet is treated as JavaScript and bundled with esbuild.
	scripts []string
	// payloadFormat is the format string for a frame's payload. Default: "%s".
	payloadFormat string
	// closesItself is true if the client stops on fanfare.closed rather than on status 204.
	closesItself bool
	// stopsAtErrorStatus is true if the client does not reconnect after a proxy's 502.
	stopsAtErrorStatus bool
	// strictCSP forbids eval and inline scripts.
	strictCSP bool
	// preamble is HTML that precedes the snippet.
	preamble string
}

func TestThirdPartyClients(t *testing.T) {
	require.NotEmpty(t, clientsDir(), "FANFARE_TEST_COMPAT_PACKAGES is not set; run make test-sse-clients")
	clients := map[string]thirdPartyClient{
		"EventSource":             {stopsAtErrorStatus: true},
		"eventsource for Node.js": {command: []string{"node", "--input-type=module"}, stopsAtErrorStatus: true},
		"event-source-polyfill":   {stopsAtErrorStatus: true},
		"fetch-event-source":      {closesItself: true},
		"htmx 4":                  {scripts: []string{"htmx.org/dist/htmx.js", "htmx.org/dist/ext/hx-sse.js"}, payloadFormat: "<p>%s\r\n</p>", closesItself: true},
		"htmx 2":                  {scripts: []string{"htmx2/dist/htmx.js", "htmx-ext-sse/sse.js"}, payloadFormat: "<p>%s\r\n</p>", closesItself: true, strictCSP: true},
		"Turbo": {
			scripts:            []string{"@hotwired/turbo/dist/turbo.es2017-umd.js"},
			payloadFormat:      "<turbo-stream action=append target=news><template><p>%s\r\n</p></template></turbo-stream>",
			stopsAtErrorStatus: true,
		},
		"httpx-sse": {command: []string{"bin/python", "-"}},
	}
	require.Equal(t, len(clients)+1, strings.Count(string(readClientsGuide(t)), "\n## "), `each section but "Other clients" needs a test`)
	for name, client := range clients {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			client.check(t, firstSnippet(t, name))
		})
		if name == "htmx 2" {
			t.Run("htmx 2 with data attributes", func(t *testing.T) {
				t.Parallel()
				snippet := strings.NewReplacer(" sse-", " data-sse-", " hx-", " data-hx-").Replace(firstSnippet(t, name))
				require.Contains(t, snippet, "data-sse-connect")
				client.check(t, snippet)
			})
		}
	}
}

// The guide's script must save the position in the URL of the stream that the page shows now.
func TestThirdPartyClients_Htmx2SwitchesStreams(t *testing.T) {
	switches := map[string]string{
		"new element":  `news.replaceWith(news.cloneNode());`,
		"same element": "",
	}
	for name, prepare := range switches {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t, nil)
			publish := func(scope string) clientlib.Position {
				frame := clientlib.FrameInput{Stream: clientlib.Stream{Channel: "news", Scope: scope}, Payload: []byte(scope)}
				published, err := f.client.Publish(t.Context(), frame)
				require.NoError(t, err)
				return published.Position
			}
			publish("sport")
			position := publish("weather")
			client := thirdPartyClient{scripts: []string{"htmx2/dist/htmx.js", "htmx-ext-sse/sse.js"}}
			page := client.open(t, f, regexp.MustCompile("<script src=\"/resume.js[^`]*").FindString(string(readClientsGuide(t))))
			page.Wait("the first stream", `news.textContent.includes("sport")`)

			page.Run(prepare + `news.setAttribute("sse-connect", "/v1/events/news/weather"); htmx.process(news)`)

			page.Wait("the second stream", `news.textContent.includes("weather")`)
			saved := browsertest.Eval[string](page, `news.getAttribute("sse-connect")`)
			require.Equal(t, f.url+"/v1/events/news/weather?lastEventId="+position.String(), saved)
		})
	}
}

// Pages in Chromium's back/forward cache keep their connections, and HTTP/1.1 allows six per site.
func TestThirdPartyClients_BackForwardCache(t *testing.T) {
	htmx2 := thirdPartyClient{scripts: []string{"htmx2/dist/htmx.js", "htmx-ext-sse/sse.js"}}
	for name, client := range map[string]thirdPartyClient{"EventSource": {}, "htmx 2": htmx2} {
		snippet := firstSnippet(t, name)
		for query, replayed := range map[string]string{"": "old", "?from=live": ""} {
			t.Run(name+query, func(t *testing.T) {
				t.Parallel()
				client.checkBackForwardCache(t, strings.Replace(snippet, newsPath, newsPath+query, 1), replayed)
			})
		}
	}
}

// Unlike a sealed stream, a closed stream can reopen.
func TestThirdPartyClients_EventSourceReopensClosedStream(t *testing.T) {
	f := newFixture(t, nil)
	f.publish("before")
	snippet := strings.Replace(firstSnippet(t, "EventSource"), newsPath, lobbyURL, 1)
	page := thirdPartyClient{}.open(t, f, snippet+`source.addEventListener("fanfare.closed", () => (location = "/"));`)
	page.Wait("the first frame", `news.textContent`)
	closeStream(t, f)
	page.Wait("the other page", "window.ready")
	f.publish("after")
	page.Back()
	page.Wait("the reopened stream", `news.textContent === "before\nafter\n"`, "news.textContent")
}

// firstSnippet returns the first code block in a section of the guide.
func firstSnippet(t *testing.T, section string) string {
	return readClientsGuide(t).Section(t, section).Block(t, "", "")
}

func (c thirdPartyClient) checkBackForwardCache(t *testing.T, snippet, replayed string) {
	f := newFixture(t, nil)
	stream := &interruptedStream{fixture: f, payloadFormat: "%s"}
	stream.send("old", false)
	c.preamble = `<input id="draft" autocomplete="off"><a id="next">Next</a><a id="away" href="/">Away</a><script>
		next.href = "/client" + (location.search || "?") + "x";
		sources = [];
		// This listener runs after the snippet's. Chromium itself frees a connection after a minute.
		onload = () => addEventListener("pagehide", () => {
			sessionStorage.leftOpen = sources.some((source) => source.readyState !== EventSource.CLOSED);
		});
		EventSource = class extends EventSource {
			constructor(...args) {
				super(...args);
				sources.push(this);
				for (const name of ["caught_up", "closed"]) this.addEventListener("fanfare." + name, () => (window.state = name));
			}
		};
	</script>`
	page := c.open(t, f, snippet)
	page.Wait("the first page", `window.state`)
	for n := 1; n <= 8; n++ {
		page.Click("#next")
		page.Wait("the next page", fmt.Sprintf(`location.search === "?%s" && window.state`, strings.Repeat("x", n)))
		page.Wait("the previous page's report", "sessionStorage.leftOpen")
		require.Equal(t, "false", browsertest.Eval[string](page, "sessionStorage.leftOpen"))
		f.awaitConnections(1)
	}
	page.Type("#draft", "typed")
	leave := func() {
		page.Run("away.click()")
		page.Wait("the other page", "window.ready")
		f.awaitConnections(0)
	}
	for _, text := range []string{"one", "two"} {
		leave()
		stream.send(text, false)
		page.Back()
		page.Wait("the missed frame", fmt.Sprintf("news.textContent.includes(%q)", text))
	}
	stream.send("last", true)
	page.Wait("the end of the stream", `window.state === "closed"`)
	leave()
	page.Back()
	page.Wait("the cached page", `draft.value === "typed"`)
	page.Run("new Promise((resolve) => setTimeout(resolve, 1000))") // htmx would reconnect after 500 ms
	require.Equal(t, 3, browsertest.Eval[int](page, "sources.length"), "an ended stream must stay closed")
	require.Equal(t, replayed+"onetwolast", browsertest.Eval[string](page, `news.textContent.replaceAll("\n", "")`))
}

func readClientsGuide(t *testing.T) testenv.Doc {
	return testenv.ReadDoc(t, "docs/guides/sse-clients.md")
}

func clientsDir() string { return os.Getenv("FANFARE_TEST_COMPAT_PACKAGES") }

func (c thirdPartyClient) check(t *testing.T, snippet string) {
	f := newFixture(t, func(o *options) { o.sseConfig.Heartbeat = 50 * time.Millisecond })
	stream := &interruptedStream{fixture: f, payloadFormat: cmp.Or(c.payloadFormat, "%s")}
	if !c.stopsAtErrorStatus {
		stream.errorStatusDue[2].Store(true) // the client has its start position, but no frame
		stream.errorStatusDue[4].Store(true)
	}
	f.mux.Handle(newsPath, stream)
	// Subscribe with from=live to check that the client resumes from the position in its
	// first response. A client that ignored that position would miss the frames published
	// while it is disconnected.
	// The Turbo snippet instead starts after a frame that its page has already rendered.
	rendered := stream.send("rendered", false)
	snippet = strings.NewReplacer("http://127.0.0.1:7480", f.url,
		newsPath+"?after=POSITION", newsPath+"?after="+rendered.String(),
		newsPath, newsPath+"?from=live").Replace(snippet)
	wantRequests := int64(len(interruptions) + 1)
	if !c.closesItself {
		wantRequests++ // the client reconnects once more and gets status 204
	}
	if c.command != nil {
		require.Equal(t, newsText, runWithInput(t, snippet, c.command...))
	} else {
		page := c.open(t, f, snippet)
		page.Wait("the last frame", `news.textContent.includes("four")`, "news.textContent")
		testenv.Eventually(t, "the last request", func() bool { return stream.requests.Load() >= wantRequests })
		time.Sleep(3 * time.Second) // longer than any client's reconnect delay
		require.Equal(t, newsText, browsertest.Eval[string](page, "news.textContent"))
	}
	require.Equal(t, wantRequests, stream.requests.Load())
}

func (c thirdPartyClient) open(t *testing.T, f *fixture, snippet string) *browsertest.Page {
	html := `<!doctype html><meta charset="utf-8"><link rel="icon" href="data:,">`
	for _, script := range c.scripts {
		html += `<script src="/node_modules/` + script + `"></script>`
	}
	if c.scripts == nil {
		bundle := runWithInput(t, snippet, "node_modules/.bin/esbuild", "--bundle")
		snippet = `<div id="news"></div><script>show = (text) => news.append(text + "\n");` + bundle + `</script>`
	}
	f.mux.Handle("/node_modules/", http.FileServer(http.Dir(clientsDir())))
	f.mux.HandleFunc("/resume.js", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/javascript")
		fmt.Fprint(w, regexp.MustCompile("// resume.js[^`]*").FindString(string(readClientsGuide(t))))
	})
	f.mux.HandleFunc("/client", func(w http.ResponseWriter, _ *http.Request) {
		if c.strictCSP {
			w.Header().Set("Content-Security-Policy", "script-src 'self'")
		}
		fmt.Fprint(w, html, c.preamble, snippet)
	})
	page := browsertest.Start(t).Open(f.url + "/client")
	page.Allow(disconnectErrors)
	page.Allow(`TypeError: network error|\[object Event\]|status 204|502`) // the libraries log each disconnect
	return page
}

func runWithInput(t *testing.T, input string, command ...string) string {
	cmd := exec.CommandContext(clienttest.Context(t), command[0], command[1:]...)
	cmd.Dir, cmd.Stdin, cmd.Stderr = clientsDir(), strings.NewReader(input), t.Output()
	output, err := cmd.Output()
	require.NoError(t, err, "output: %s", output)
	return string(output)
}

// interruptions says where the test cuts off each response: the first element applies to
// the first request, and so on.
var interruptions = []struct {
	// cutAt is a regular expression. The response ends just before the text that matches the
	// expression's capturing group.
	cutAt string
	// clean ends the response properly instead of breaking the connection.
	clean bool
}{
	{cutAt: "(event: fanfare.subscribed)"},
	{cutAt: "(event: fanfare.caught_up)"},
	{cutAt: "(lines)"},
	{cutAt: `(?s)three.*?\n(\n)`}, // the last byte of the third frame, which follows the id field
	{cutAt: "(event: fanfare.caught_up)", clean: true},
	{cutAt: "(event: fanfare.closed)"},
}

// interruptedStream serves an event stream with interruptions, and publishes frames while
// the client is disconnected.
type interruptedStream struct {
	*fixture
	payloadFormat string
	requests      atomic.Int64
	// Element n of errorStatusDue makes one request fail with status 502, after n requests have been
	// served. The failed request is not counted.
	errorStatusDue [5]atomic.Bool
}

func (s *interruptedStream) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if n := int(s.requests.Load()); n < len(s.errorStatusDue) && s.errorStatusDue[n].Swap(false) {
		http.Error(w, "no backend", http.StatusBadGateway)
		return
	}
	n := int(s.requests.Add(1)) - 1
	if n >= len(interruptions) {
		s.sseHandler.ServeHTTP(w, r)
		return
	}
	writer := &cutWriter{ResponseWriter: w, cutAt: regexp.MustCompile(interruptions[n].cutAt)}
	switch n {
	case 2: // this response is cut off in the middle of the second frame
		for _, text := range []string{"one", "two\r\nlines", "three"} {
			s.send(text, false)
		}
	case 5:
		// Publish the last frame only after a heartbeat, to check that the client does not
		// mistake the heartbeat for a frame.
		writer.onHeartbeat = sync.OnceFunc(func() { s.send("four", true) })
	}
	s.sseHandler.ServeHTTP(writer, r)
	_ = http.NewResponseController(w).Flush()
	if !interruptions[n].clean {
		// Give the client time to read the response before the connection breaks, because fetch
		// discards unread data when a connection fails.
		time.Sleep(time.Second)
		panic(http.ErrAbortHandler)
	}
}

func (s *interruptedStream) send(text string, seal bool) clientlib.Position {
	frame := clientlib.FrameInput{Stream: clientlib.Stream{Channel: "news", Scope: "sport"}, Payload: fmt.Appendf(nil, s.payloadFormat, text), Seal: seal}
	published, err := s.client.Publish(s.t.Context(), frame)
	assert.NoError(s.t, err)
	return published.Position
}

// cutWriter writes a response up to the capturing group of cutAt and then returns an error.
type cutWriter struct {
	http.ResponseWriter
	cutAt       *regexp.Regexp
	onHeartbeat func()
}

func (w *cutWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

func (w *cutWriter) Write(p []byte) (int, error) {
	if w.onHeartbeat != nil && bytes.HasPrefix(p, []byte(":")) {
		w.onHeartbeat()
	}
	match := w.cutAt.FindSubmatchIndex(p)
	if match == nil {
		return w.ResponseWriter.Write(p)
	}
	groupStart := match[2]
	n, _ := w.ResponseWriter.Write(p[:groupStart])
	return n, io.ErrClosedPipe
}
