package sse

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/clientlib"
)

// basePath is the handler's base path. The caller must strip any prefix.
const basePath = "/v1/events"

// fieldError describes an invalid request field.
type fieldError struct{ field, message string }

func (e *fieldError) Error() string { return e.message }

// badField returns a fieldError whose message starts with the field's name.
func badField(field, format string, args ...any) error {
	return &fieldError{field, field + " " + fmt.Sprintf(format, args...)}
}

// streamRequest is a parsed event stream request.
type streamRequest struct {
	// watch is true if the request is for watches. The scope of each stream is then a prefix.
	watch   bool
	streams []clientlib.Stream
	// starts has one element per stream.
	starts []start
	joins  []Join
	// perStream is true if the streams fail independently of each other.
	perStream bool
	// refusals has one element per stream, which is not nil if the stream is invalid, is
	// forbidden or has failed. Without perStream, such a stream fails the request instead.
	refusals []error
	// resuming is true if the request has a Last-Event-ID.
	resuming bool
	json     bool
	// omitIDs is true if the client tracks positions itself. An ID has one for every stream.
	omitIDs bool
	// heartbeatEvents is true if heartbeats are sent as SSE events instead of SSE comments.
	heartbeatEvents bool
	// interruption is the client's report of why it is back. It is only logged, so no value of it
	// fails the request.
	interruption string
}

// start is the point in a stream at which delivery begins. It duplicates clientlib.Start,
// because that type's fields are unexported. It is also used as a map key, so that clients
// with the same start can share backlog reads.
type start struct {
	kind     startKind
	position clientlib.Position
	last     uint64 // number of frames, for fromLast
}

type startKind uint8

const (
	fromOldest startKind = iota
	fromLive
	fromAfter
	fromLast
	// afterSeal means that the client has received the end of a sealed stream.
	afterSeal
)

func startAfter(p clientlib.Position) start { return start{kind: fromAfter, position: p} }

func (s start) toClientStart() clientlib.Start {
	switch s.kind {
	case fromLive:
		return clientlib.Live()
	case fromAfter:
		return clientlib.After(s.position)
	case fromLast:
		return clientlib.Last(s.last)
	default:
		return clientlib.Oldest()
	}
}

// parseRequest parses r. extra lists query parameters to allow in addition to the standard
// parameters. Any returned error is a *fieldError.
func parseRequest(r *http.Request, maxStreams int, extra []string) (streamRequest, error) {
	query, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil {
		return streamRequest{}, badField("query", "has invalid percent-encoding")
	}
	if err := checkParameters(query, streamParameters, extra); err != nil {
		return streamRequest{}, err
	}
	req := streamRequest{interruption: query.Get(reconnectField)}
	if req.streams, err = parseStreams(r.URL.EscapedPath(), query, maxStreams); err != nil {
		return streamRequest{}, err
	}
	if req.perStream, err = boolValue(query, "per_stream", false); err != nil {
		return streamRequest{}, err
	}
	if req.omitIDs, err = omitsIDs(query, req.perStream); err != nil {
		return streamRequest{}, err
	}
	if req.joins, err = parseJoins(query, req.streams); err != nil {
		return streamRequest{}, err
	}
	if req.json, err = wantsJSON(query, req.streams, req.perStream); err != nil {
		return streamRequest{}, err
	}
	if req.heartbeatEvents, err = wantsHeartbeatEvents(query); err != nil {
		return streamRequest{}, err
	}
	req.refusals = checkStreams(req.streams, req.perStream)
	if err := req.parseStarts(lastEventIDs(r.Header, query), query); err != nil || req.perStream {
		return req, err
	}
	return req, cmp.Or(req.refusals...)
}

const reconnectField = "reconnect"

// startParameters lists the query parameters that select a start. Like "join", each has an
// indexed form, NAME.N, that applies to the N-th stream.
var startParameters = []string{"after", "last", "from"}

// streamParameters lists the query parameters that select the streams and how they are sent.
var streamParameters = []string{"channel", "scope", "stream", "after", "last", "from", "format", "heartbeat", "per_stream", "event_ids", joinField, memberField, reconnectField}

// lastEventIDParameters lists the query parameters that EventSource polyfills send instead
// of the Last-Event-ID header.
var lastEventIDParameters = []string{"lastEventId", "lastEventID", "evs_last_event_id"}

// ignoredParameters are added by client libraries, mostly to bypass caches or to request
// padding for old browsers.
var ignoredParameters = []string{"r", "t", "padding", "evs_preamble", "evs_buffer_size_limit", "datastar", "org.htmx.cache-buster"}

// commonParameters are accepted in every request.
var commonParameters = slices.Concat(signedURLFields, lastEventIDParameters, ignoredParameters)

// lastEventIDs returns the values of the Last-Event-ID header or, if there is none, of an
// equivalent query parameter.
func lastEventIDs(header http.Header, query url.Values) []string {
	for _, name := range lastEventIDParameters {
		if query.Has(name) && header.Get("Last-Event-ID") == "" {
			return query[name]
		}
	}
	return header.Values("Last-Event-ID")
}

// checkParameters rejects unknown parameters. A misspelled parameter could otherwise
// silently select the wrong stream.
func checkParameters(query url.Values, known, extra []string) error {
	for _, name := range slices.Sorted(maps.Keys(query)) {
		field, _, _ := strings.Cut(name, ".")
		if field != joinField && !slices.Contains(startParameters, field) {
			field = name // it has no indexed form
		}
		if !strings.HasPrefix(name, "_") && !slices.Contains(known, field) && !slices.Contains(commonParameters, name) && !slices.Contains(extra, name) {
			return unknownParameterError(name, slices.Concat(known, extra))
		}
	}
	return nil
}

// tokenParameters are the names, in lower case, under which other servers accept a token.
var tokenParameters = []string{"token", "access_token", "accesstoken", "auth", "authorization", "jwt"}

func unknownParameterError(name string, valid []string) error {
	if slices.Contains(tokenParameters, strings.ToLower(name)) {
		return &fieldError{name, fmt.Sprintf(`unknown query parameter %q: a token in a URL would end up in logs; `+
			`send the header "Authorization: Bearer TOKEN" or, with EventSource, use a cookie or a signed URL`, name)}
	}
	validNames := strings.Join(valid, ", ")
	return &fieldError{name, fmt.Sprintf("unknown query parameter %.64q (start its name with an underscore to have it ignored); valid parameters are %s", name, validNames)}
}

// checkIndexes checks that each parameter of the form FIELD.N refers to a stream.
func checkIndexes(query url.Values, streamCount int, fields ...string) error {
	for name := range query {
		field, suffix, indexed := strings.Cut(name, ".")
		if !indexed || !slices.Contains(fields, field) {
			continue
		}
		if i, err := strconv.Atoi(suffix); err != nil || i < 0 || i >= streamCount || suffix != strconv.Itoa(i) {
			return badField(field, "has the invalid index %.32q; use %s.0 to %[2]s.%d", suffix, field, streamCount-1)
		}
	}
	return nil
}

// parseStreams returns the one or more streams named by a URL. It does not validate the names.
func parseStreams(escapedPath string, query url.Values, maxStreams int) ([]clientlib.Stream, error) {
	var streams []clientlib.Stream
	switch rest, inPath := strings.CutPrefix(escapedPath, basePath+"/"); {
	case inPath && (query.Has("channel") || query.Has("scope") || query.Has("stream")):
		return nil, &fieldError{"stream", "specify the stream in either the path or the query, not both"}
	case inPath:
		s, err := parseStream("path", rest)
		if err != nil {
			return nil, err
		}
		streams = append(streams, s)
	case query.Has("stream") && (query.Has("channel") || query.Has("scope")):
		return nil, &fieldError{"stream", "stream cannot be combined with channel or scope; repeat stream=CHANNEL/SCOPE for several streams"}
	case query.Has("stream"):
		if n := len(query["stream"]); n > maxStreams {
			return nil, badField("stream", "appears %d times; the limit is %d", n, maxStreams)
		}
		for _, text := range query["stream"] {
			s, err := parseStream("stream", text)
			if err != nil {
				return nil, err
			}
			streams = append(streams, s)
		}
	case len(query["channel"]) > 1 || len(query["scope"]) > 1:
		return nil, &fieldError{"channel", "channel and scope cannot be repeated; repeat stream=CHANNEL/SCOPE for several streams"}
	default:
		streams = append(streams, clientlib.Stream{Channel: query.Get("channel"), Scope: query.Get("scope")})
	}
	return streams, nil
}

// parseStream parses CHANNEL/SCOPE, where both names are percent-encoded.
func parseStream(field, text string) (clientlib.Stream, error) {
	channel, scope, found := strings.Cut(text, "/")
	if !found || strings.Contains(scope, "/") {
		slash := "%2F"
		if field == "stream" { // a query value has already been decoded once
			slash = "%252F"
		}
		return clientlib.Stream{}, badField(field, "must be CHANNEL/SCOPE; encode a slash within a name as %s", slash)
	}
	s := clientlib.Stream{}
	var channelErr, scopeErr error
	s.Channel, channelErr = url.PathUnescape(channel)
	s.Scope, scopeErr = url.PathUnescape(scope)
	if channelErr != nil || scopeErr != nil {
		return clientlib.Stream{}, badField(field, "has invalid percent-encoding")
	}
	return s, nil
}

// checkStreams returns one error for each stream, which is nil if the stream is valid.
func checkStreams(streams []clientlib.Stream, allowRepeats bool) []error {
	errs := make([]error, len(streams))
	for i, s := range streams {
		if errs[i] = checkStream(s); errs[i] == nil && !allowRepeats && slices.Contains(streams[:i], s) {
			errs[i] = badField("stream", "%s is listed twice; that requires per_stream=true", s)
		}
	}
	return errs
}

// checkStream applies the server's rules, except that browsers may not read the revocations.
func checkStream(s clientlib.Stream) error {
	name := backlog.StreamName(s)
	err := name.ValidateReadable()
	if name.Channel == backlog.RevocationChannel {
		err = name.ValidateUnreserved()
	}
	if invalid, ok := errors.AsType[*backlog.LimitError](err); ok {
		return &fieldError{invalid.Field, invalid.Error()}
	}
	return err
}

func boolValue(query url.Values, field string, byDefault bool) (bool, error) {
	text, err := singleValue(query, field)
	if text != "" && text != "true" && text != "false" {
		return false, badField(field, `%.32q is invalid; use "true" or "false"`, text)
	}
	return text == "true" || text == "" && byDefault, err
}

func omitsIDs(query url.Values, perStream bool) (bool, error) {
	ids, err := boolValue(query, "event_ids", true)
	if err == nil && !ids && !perStream {
		return false, badField("event_ids", "can be false only with per_stream=true, whose events have the positions to resume from")
	}
	return !ids, err
}

func wantsJSON(query url.Values, streams []clientlib.Stream, perStream bool) (bool, error) {
	text, err := singleValue(query, "format")
	switch {
	case err != nil:
		return false, err
	case text == "json":
		return true, nil
	case text == "":
		// The plain format has no headers, so it would hide the source of a feed's frames.
		return perStream || len(streams) > 1 || streams[0].Channel == backlog.FeedChannel, nil
	case text == "plain" && len(streams) == 1 && !perStream:
		return false, nil
	default:
		return false, badField("format", `%.32q is invalid; use "json" or, for a single stream without per_stream, "plain"`, text)
	}
}

func wantsHeartbeatEvents(query url.Values) (bool, error) {
	text, err := singleValue(query, "heartbeat")
	switch {
	case err != nil:
		return false, err
	case text == "event":
		return true, nil
	case text == "" || text == "comment":
		return false, nil
	default:
		return false, badField("heartbeat", `%.32q is invalid; use "comment" or "event"`, text)
	}
}

// parseStarts sets each stream's start. Last-Event-ID overrides the query, because
// EventSource reuses the original URL when it reconnects. An invalid start of one stream is
// recorded in req.refusals.
func (req *streamRequest) parseStarts(lastEventID []string, query url.Values) (err error) {
	if len(lastEventID) > 1 {
		return badField("Last-Event-ID", "appears %d times; send it once", len(lastEventID))
	}
	req.resuming = len(lastEventID) == 1 && lastEventID[0] != ""
	if req.resuming {
		req.starts, err = parsePositions("Last-Event-ID", lastEventID[0], len(req.streams))
		return err
	}
	req.starts = slices.Repeat([]start{{kind: fromOldest}}, len(req.streams))
	if err := cmp.Or(checkIndexes(query, len(req.streams), startParameters...), overrideStarts(req.starts, query, "")); err != nil {
		return err
	}
	for i := range req.starts {
		req.refusals[i] = cmp.Or(req.refusals[i], overrideStarts(req.starts[i:i+1], query, "."+strconv.Itoa(i)))
	}
	return nil
}

// overrideStarts sets starts from the start parameter whose name ends with suffix, if there is one.
func overrideStarts(starts []start, query url.Values, suffix string) error {
	found := false
	for _, name := range startParameters {
		text, err := singleValue(query, name+suffix)
		switch {
		case err != nil:
			return err
		case text == "":
			continue
		case found:
			return &fieldError{"after" + suffix, `the parameters "after", "last" and "from" are mutually exclusive`}
		}
		parsed, err := parseStart(name, name+suffix, text, len(starts))
		if err != nil {
			return err
		}
		found = true
		copy(starts, parsed)
	}
	return nil
}

// parseStart parses the value of one of the startParameters. field is its name in errors.
func parseStart(name, field, text string, streamCount int) ([]start, error) {
	s := start{kind: fromOldest}
	switch {
	case name == "after":
		return parsePositions(field, text, streamCount)
	case name == "last":
		n, err := strconv.ParseUint(text, 10, 63)
		if err != nil {
			return nil, badField(field, "must be a decimal number below 2^63")
		}
		s = start{kind: fromLast, last: n}
	case text == "live":
		s.kind = fromLive
	case text != "oldest":
		return nil, badField(field, `%.32q is invalid; use "oldest" or "live"`, text)
	}
	return slices.Repeat([]start{s}, streamCount), nil
}

// parsePositions parses a comma-separated list with one position per stream.
func parsePositions(field, text string, streamCount int) ([]start, error) {
	parts := strings.Split(text, ",")
	if len(parts) != streamCount {
		return nil, badField(field, "must have one position per stream: got %d, want %d", len(parts), streamCount)
	}
	starts := make([]start, streamCount)
	for i, part := range parts {
		part, sealed := strings.CutSuffix(part, sealedSuffix)
		p, err := clientlib.ParsePosition(part)
		if err != nil {
			return nil, &fieldError{field, field + ": " + err.Error()}
		}
		starts[i] = startAfter(p)
		if sealed {
			starts[i].kind = afterSeal
		}
	}
	return starts, nil
}

func singleValue(query url.Values, field string) (string, error) {
	if n := len(query[field]); n > 1 {
		return "", badField(field, "appears %d times; send it once", n)
	}
	return query.Get(field), nil
}
