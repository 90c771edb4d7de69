//go:build e2e

package console_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/internal/gateway/console"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// This keeps the script working between the nightly runs in other browsers.
func TestMainPath_Chromium(t *testing.T) {
	t.Parallel()
	runMainPath(t, func(url string) {
		page := browsertest.Start(t).OpenBlank()
		page.Allow("401")
		page.Navigate(url)
	})
}

// runMainPath calls open with the URL of a console that also runs testdata/main-path.js, and waits
// for that script to pass.
func runMainPath(t *testing.T, open func(url string)) {
	s, issuer := serveWithJWKS(t)
	for i := range 60 {
		s.publish(textFrame("orders", "4742", fmt.Sprintf("frame %02d", i+1)))
	}
	s.addDeadTask("email", "receipts", "order 4742", "mailbox full")
	index, err := os.ReadFile("bundle/index.html")
	require.NoError(t, err)

	var pageLog testenv.Logs
	t.Cleanup(func() { t.Logf("page log:\n%s", &pageLog) })
	token := issuer.sign(time.Hour)
	proxy := s.startProxy()
	proxy.mux.Handle("GET /test/", http.StripPrefix("/test/", http.FileServer(http.Dir("testdata"))))
	proxy.mux.HandleFunc("GET /test/token", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, token) })
	proxy.mux.HandleFunc("POST /test/log", func(_ http.ResponseWriter, r *http.Request) {
		line, _ := io.ReadAll(r.Body)
		fmt.Fprintf(&pageLog, "%s\n", line)
	})
	proxy.mux.HandleFunc("GET /console/{$}", func(w http.ResponseWriter, r *http.Request) {
		original := httptest.NewRecorder()
		console.Handler().ServeHTTP(original, r)
		w.Header().Set("Content-Security-Policy", original.Header().Get("Content-Security-Policy"))
		fmt.Fprint(w, strings.Replace(string(index), "</head>", `<script src="/test/main-path.js" type="module"></script></head>`, 1))
	})

	open(proxy.url + "/console/")
	testenv.Eventually(t, "the page to pass", func() bool {
		require.Empty(t, pageLog.Lines("FAIL"))
		return len(pageLog.Lines("PASS")) > 0
	})
}
