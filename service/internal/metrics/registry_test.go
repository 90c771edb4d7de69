package metrics

import (
	"context"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
)

func TestRegistry_CanceledScrapeStopsWaitingOnlyOverHTTP2(t *testing.T) {
	for version, want := range map[int]int{1: http.StatusOK, 2: http.StatusServiceUnavailable} {
		synctest.Test(t, func(t *testing.T) {
			registry, release := NewRegistry("server", "test"), make(chan struct{})
			registry.add(func(sampleWriter) { <-release })
			ctx, cancel := context.WithCancel(t.Context())
			request, response := httptest.NewRequestWithContext(ctx, http.MethodGet, "/metrics", nil), httptest.NewRecorder()
			request.ProtoMajor = version
			go registry.ServeHTTP(response, request)
			cancel()
			synctest.Wait()
			close(release)
			synctest.Wait()
			assert.Equal(t, want, response.Code, "HTTP/%d", version)
			assert.NotEmpty(t, response.Body.String())
		})
	}
}
