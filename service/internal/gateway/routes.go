package gateway

import (
	"encoding/json"
	"net/http"
	"strings"

	"connectrpc.com/connect"

	"github.com/fanfare-io/fanfare/clientlib/browser"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/gen/openapi"
	webconsole "github.com/fanfare-io/fanfare/service/internal/gateway/console"
	"github.com/fanfare-io/fanfare/service/internal/gateway/transcode"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

const (
	eventsPath = "/v1/events"
	watchPath  = "/v1/watch"
	signPath   = "/v1/signed-url"
)

// router maps URL paths to handlers while the gateway is connected to its backend. At other
// times, the gateway uses unavailableHandler.
type router struct {
	// health serves /healthz and /livez.
	health http.Handler
	events *sse.Handler
	// transcoder serves REST, Connect, gRPC-Web and gRPC. It is nil in "fanfare edge",
	// which serves only event streams.
	transcoder *transcode.Handler
	snapshots  http.Handler
	access     *authorizer
	origins    []string
	quotas     *limits.Quotas
	rejections *limits.Recorder
}

func (routes *router) handler() http.Handler {
	mux := http.NewServeMux()
	mux.Handle("/healthz", routes.health)
	mux.Handle("/livez", routes.health)
	mux.Handle("/fanfare.js", browser.Handler())
	registerEventRoutes(mux, routes.events, routes.rawPublishHandler())
	mux.Handle(signPath, corsMiddleware(routes.origins, true)(requireMethod(http.MethodPost, routes.serveSignedURL)))
	mux.Handle(presencePath, corsMiddleware(routes.origins, true)(routes.snapshots))
	notFoundMessage := "path not found; an edge serves only event streams and presence, so use the HTTP port of \"fanfare serve\" for other requests"
	if routes.transcoder != nil {
		notFoundMessage = "path not found; see /openapi.json"
		mux.HandleFunc("GET /openapi.json", serveOpenAPI)
		api := corsMiddleware(routes.origins, false)(routes.transcoder)
		mux.Handle("/v1/", api)
		for _, prefix := range routes.transcoder.ServicePaths() {
			mux.Handle(prefix, api)
		}
		mux.Handle(webconsole.Path, webconsole.Handler())
		mux.HandleFunc("GET /{$}", redirectToConsole)
	}
	mux.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) {
		transcode.Reject(w, http.StatusNotFound, notFoundMessage)
	})
	return mux
}

// registerEventRoutes registers /v1/events and /v1/watch on mux. POST requests for the first and
// their CORS preflights go to the publish handler, and all other requests go to the events handler.
func registerEventRoutes(mux *http.ServeMux, events, publish http.Handler) {
	route := func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPost || r.Method == http.MethodOptions && r.Header.Get("Access-Control-Request-Method") == http.MethodPost {
			publish.ServeHTTP(w, r)
		} else {
			events.ServeHTTP(w, r)
		}
	}
	mux.HandleFunc(eventsPath, route)
	mux.HandleFunc(eventsPath+"/", route)
	mux.Handle(watchPath, events)
}

// rawPublishHandler returns the handler for a POST to a stream's URL, which publishes the
// request body unchanged.
func (routes *router) rawPublishHandler() http.Handler {
	if routes.transcoder == nil {
		return http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Allow", http.MethodGet)
			transcode.Reject(w, http.StatusMethodNotAllowed, "method not allowed; an edge cannot publish, so use the HTTP port of \"fanfare serve\"")
		})
	}
	publish := requireMethod(http.MethodPost, routes.transcoder.ServeRawPublish)
	return corsMiddleware(routes.origins, false)(rejectUnlistedOrigins(publish, routes.origins))
}

// requireMethod responds with 405 unless the request uses the given HTTP method.
func requireMethod(method string, next http.HandlerFunc) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != method {
			w.Header().Set("Allow", method)
			transcode.Reject(w, http.StatusMethodNotAllowed, "method not allowed; use "+method)
			return
		}
		next(w, r)
	})
}

// redirectToConsole redirects to the web console. It uses a relative Location header,
// because a proxy may serve the gateway under a path prefix. http.Redirect would make the
// path absolute.
func redirectToConsole(w http.ResponseWriter, _ *http.Request) {
	w.Header().Set("Location", strings.TrimPrefix(webconsole.Path, "/"))
	w.WriteHeader(http.StatusFound)
}

func serveOpenAPI(w http.ResponseWriter, _ *http.Request) {
	header := w.Header()
	header.Set("Content-Type", "application/json")
	header.Set("Cache-Control", "no-cache")
	// The document is public, so any origin may read it.
	header.Set("Access-Control-Allow-Origin", "*")
	_, _ = w.Write(openapi.Document)
}

// unavailableHandler serves the health endpoints and tells all other callers to retry later.
// The rejections carry CORS headers, because an EventSource never reconnects after a CORS
// failure.
func unavailableHandler(health http.Handler, sseConfig sse.Config, problem transcode.Problem) http.Handler {
	problem.Code = connect.CodeUnavailable.String()
	problem.RetryInMillis = 1000
	body, err := json.Marshal(problem)
	if err != nil {
		panic(err) // unreachable: a Problem holds only strings and an integer
	}
	body = append(body, '\n')
	mux := http.NewServeMux()
	mux.Handle("/healthz", health)
	mux.Handle("/livez", health)
	reject := corsMiddleware(sseConfig.AllowedOrigins, true)(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		header := w.Header()
		header.Set("Retry-After", "1")
		header.Set("Content-Type", "application/json")
		header.Set("Cache-Control", "no-store")
		w.WriteHeader(http.StatusServiceUnavailable)
		_, _ = w.Write(body)
	}))
	mux.Handle("/", reject)
	// An SSE handler with a nil Fanfare client tells each subscriber to reconnect later.
	registerEventRoutes(mux, sse.New(nil, sseConfig), reject)
	return mux
}
