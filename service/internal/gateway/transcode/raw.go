package transcode

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"unicode/utf8"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

const eventsPath = "/v1/events"

// rawParameters lists the query parameters of a raw publish, which is a POST whose body is
// the frame's payload. Each parameter sets the FrameInput field of the same name.
var rawParameters = []string{"channel", "scope", "event_type", "seal", "ephemeral"}

// ServeRawPublish publishes the request body as a frame. It serves POST requests for
// /v1/events/CHANNEL/SCOPE and /v1/events?channel=CHANNEL&scope=SCOPE. Authentication,
// limits and errors are the same as for the Publish RPC.
//
// Any Content-Type is accepted, so a form on another site could send such a request. The
// caller must therefore prevent cross-site request forgery.
func (h *Handler) ServeRawPublish(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Cache-Control", "no-store")
	if h.normalizeTimeout(w, r) {
		h.serveCall(w, r, Method{}, http.HandlerFunc(h.publishRaw))
	}
}

// publishRaw rewrites the request as a JSON request for POST /v1/publish and serves it.
// serveCall has already authorized the request and buffered its body.
func (h *Handler) publishRaw(w http.ResponseWriter, r *http.Request) {
	query, field, err := parseRawURL(r.URL)
	if err != nil {
		RejectField(w, field, err.Error())
		return
	}
	payload, _ := io.ReadAll(r.Body) // cannot fail, because the body is in memory
	frame := map[string]any{"payload_base64": payload, "seal": query.Get("seal") == "true", "ephemeral": query.Get("ephemeral") == "true"}
	for name, value := range map[string]string{
		"channel": query.Get("channel"), "scope": query.Get("scope"), "event_type": query.Get("event_type"),
		"content_type": r.Header.Get("Content-Type"), "idempotency_key": r.Header.Get("Idempotency-Key"),
	} {
		// json.Marshal would silently replace the invalid bytes.
		if !utf8.ValidString(value) {
			RejectField(w, name, name+" is not valid UTF-8")
			return
		}
		frame[name] = value
	}
	body, _ := json.Marshal(map[string]any{"frame": frame}) // cannot fail for these types
	r = r.Clone(r.Context())
	r.URL = &url.URL{Path: "/v1/publish"}
	r.Body, r.ContentLength = io.NopCloser(bytes.NewReader(body)), int64(len(body))
	r.Header.Set("Content-Type", "application/json")
	r.Header.Del("Connect-Protocol-Version")
	callStateFrom(r.Context()).needsValidation = false // only binary protobuf bodies need validation
	h.rest.ServeHTTP(w, r)
}

// parseRawURL returns the query, including any channel and scope from the path. On failure
// it returns the name of the invalid field.
func parseRawURL(u *url.URL) (query url.Values, field string, err error) {
	if query, err = url.ParseQuery(u.RawQuery); err != nil {
		return nil, "query", fmt.Errorf("malformed query: %w", err)
	}
	if field, message := findDuplicate(query); field != "" {
		return nil, field, errors.New(message)
	}
	for _, name := range slices.Sorted(maps.Keys(query)) {
		if !slices.Contains(rawParameters, name) {
			return nil, name, fmt.Errorf("unknown query parameter %.64q; valid parameters are %s", name, strings.Join(rawParameters, ", "))
		}
		if err := checkParameter(new(fanfarev1.FrameInput).ProtoReflect().Descriptor(), name, query.Get(name)); err != nil {
			return nil, name, err
		}
	}
	streamPath, inPath := strings.CutPrefix(u.EscapedPath(), eventsPath+"/")
	if !inPath {
		return query, "", nil
	}
	segments := strings.Split(streamPath, "/")
	if len(segments) != 2 {
		return nil, "path", errors.New("path must be CHANNEL/SCOPE; encode a slash within a name as %2F")
	}
	for i, name := range []string{"channel", "scope"} {
		if query.Has(name) {
			return nil, name, errors.New("specify the stream in either the path or the query, not both")
		}
		value, _ := url.PathUnescape(segments[i]) // EscapedPath returns a valid encoding
		query.Set(name, value)
	}
	return query, "", nil
}
