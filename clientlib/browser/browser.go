// Package browser serves fanfare.js, the browser client for the event streams of package
// clientlib/sse. See README.md for usage and fanfare.d.ts for the API.
package browser

import (
	"bytes"
	"crypto/sha256"
	_ "embed"
	"encoding/hex"
	"net/http"
	"strconv"
	"strings"
)

//go:embed fanfare.js
var source []byte

// Handler serves the JavaScript module fanfare.js to any origin. Mount the handler under
// the same path prefix as the HTTP API: by default, a module loaded from
// PREFIX/fanfare.js connects to PREFIX/v1 on the same host. Browsers revalidate the
// module by ETag on every load, so server upgrades take effect immediately. Methods other
// than GET and HEAD get status 405.
func Handler() http.Handler {
	// Let the module derive the server's address from its own URL. The source leaves
	// moduleURL unset, because a bundled copy may be hosted elsewhere.
	module := bytes.Replace(source, []byte("moduleURL = undefined"), []byte("moduleURL = import.meta.url"), 1)
	sum := sha256.Sum256(module)
	etag := `"` + hex.EncodeToString(sum[:16]) + `"`
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodGet && r.Method != http.MethodHead {
			w.Header().Set("Allow", "GET, HEAD")
			http.Error(w, "method not allowed; use GET or HEAD", http.StatusMethodNotAllowed)
			return
		}
		header := w.Header()
		header.Set("Content-Type", "text/javascript; charset=utf-8")
		header.Set("X-Content-Type-Options", "nosniff")
		header.Set("Cache-Control", "no-cache")
		header.Set("ETag", etag)
		header.Set("Access-Control-Allow-Origin", "*")
		header.Set("Cross-Origin-Resource-Policy", "cross-origin")
		// Embedded files have no modification time, so Last-Modified is omitted.
		// http.ServeContent would allocate a copy buffer for each of these anonymous requests.
		if strings.Contains(r.Header.Get("If-None-Match"), etag) {
			w.WriteHeader(http.StatusNotModified)
			return
		}
		header.Set("Content-Length", strconv.Itoa(len(module)))
		_, _ = w.Write(module)
	})
}
