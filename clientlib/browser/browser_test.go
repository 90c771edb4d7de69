package browser_test

import (
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib/browser"
)

func TestHandler_ServesModule(t *testing.T) {
	source, err := os.ReadFile("fanfare.js")
	require.NoError(t, err)
	response := serve(http.MethodGet, "")
	require.Equal(t, http.StatusOK, response.Code)
	require.Equal(t, "text/javascript; charset=utf-8", response.Header().Get("Content-Type"))
	// The handler sets moduleURL so that the module can derive the server's address.
	require.Equal(t, strings.Replace(string(source), "moduleURL = undefined", "moduleURL = import.meta.url", 1), response.Body.String())
}

func TestHandler_RevalidatesByETag(t *testing.T) {
	header := serve(http.MethodGet, "").Header()
	require.Equal(t, "no-cache", header.Get("Cache-Control"))
	require.Equal(t, http.StatusNotModified, serve(http.MethodGet, header.Get("ETag")).Code)
	require.Equal(t, http.StatusOK, serve(http.MethodGet, `"stale"`).Code)
}

func TestHandler_RejectsPost(t *testing.T) {
	response := serve(http.MethodPost, "")
	require.Equal(t, http.StatusMethodNotAllowed, response.Code)
	require.Equal(t, "GET, HEAD", response.Header().Get("Allow"))
}

func serve(method, etag string) *httptest.ResponseRecorder {
	request := httptest.NewRequest(method, "/fanfare.js", nil)
	request.Header.Set("If-None-Match", etag)
	recorder := httptest.NewRecorder()
	browser.Handler().ServeHTTP(recorder, request)
	return recorder
}
