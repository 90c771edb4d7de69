package sse

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/livemap"
	"github.com/fanfare-io/fanfare/clientlib"
)

const (
	watchPath    = "/v1/watch"
	eventRemoved = "fanfare.removed"
	eventSynced  = "fanfare.synced"
	// upstreamWatchBytes estimates the memory of an upstream Watch RPC. With the default
	// Config.MaxWatchBytes, it also keeps those RPCs below a server's limit of 10,000 on one connection.
	upstreamWatchBytes = 32 << 10
)

var watchParameters = []string{"channel", "prefix", "heartbeat", reconnectField}

// parseWatchRequest is like parseRequest. Each element of streams holds a prefix as its scope.
func parseWatchRequest(r *http.Request, maxWatches int, extra []string) (req streamRequest, err error) {
	query, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil {
		return req, badField("query", "has invalid percent-encoding")
	}
	req = streamRequest{watch: true, perStream: true, interruption: query.Get(reconnectField)}
	if err := checkParameters(query, watchParameters, extra); err != nil {
		return req, err
	}
	if req.streams, req.refusals, err = parsePrefixes(query, maxWatches); err != nil {
		return req, err
	}
	req.starts = make([]start, len(req.streams))
	req.heartbeatEvents, err = wantsHeartbeatEvents(query)
	return req, err
}

// parsePrefixes returns the prefixes of a URL, and an error for each that is invalid.
func parsePrefixes(query url.Values, limit int) (prefixes []clientlib.Stream, invalid []error, err error) {
	switch channels, n := len(query["channel"]), len(query["prefix"]); {
	case n == 0 || n != channels:
		return nil, nil, badField("prefix", "must be given once for each channel, and may be empty: got %d for %d channels", n, channels)
	case n > limit:
		return nil, nil, badField("prefix", "appears %d times; the limit is %d", n, limit)
	}
	invalid = make([]error, len(query["prefix"]))
	for i, prefix := range query["prefix"] {
		prefixes = append(prefixes, clientlib.Stream{Channel: query["channel"][i], Scope: prefix})
		if e, ok := errors.AsType[*backlog.LimitError](backlog.Prefix(asPrefix(prefixes[i])).Validate()); ok {
			invalid[i] = badField(map[string]string{"channel": "channel", "scope_prefix": "prefix"}[e.Field], "%s", e.Message)
		}
	}
	return prefixes, invalid, nil
}

func asPrefix(s clientlib.Stream) clientlib.Prefix {
	return clientlib.Prefix{Channel: s.Channel, ScopePrefix: s.Scope}
}

func (h *Handler) authorizeWatches(r *http.Request, streams []clientlib.Stream) (Grant, error) {
	if h.config.AuthorizeWatch == nil {
		return Grant{}, &Rejection{Status: http.StatusForbidden, Message: "watches are not enabled; set sse.Config.AuthorizeWatch"}
	}
	prefixes := make([]clientlib.Prefix, len(streams))
	for i, s := range streams {
		prefixes[i] = asPrefix(s)
	}
	return h.config.AuthorizeWatch(r, prefixes)
}

// feedCopy keeps a copy current from one upstream watch.
func (h *Handler) feedCopy(ctx context.Context, c *livemap.Copy) error {
	stopConfirming := func() {}
	defer func() { stopConfirming() }()
	loading := false
	for event, err := range h.client.WatchEvents(ctx, clientlib.Prefix(c.Prefix())) {
		switch {
		case err != nil:
			return err
		case event.Connecting:
			stopConfirming()
			c.BeginCheck()
			loading = true
		case event.Interrupted != nil:
			c.SetInterrupted(event.Interrupted.Err)
			if e, ok := errors.AsType[*clientlib.Error](event.Interrupted.Err); ok && e.Reason == reasonLimitReached && event.Interrupted.RetryIn > 0 {
				c.Refuse(e)
			}
		default:
			c.Apply(encodeChanges(c.Prefix().Channel, event.Changes))
			if event.Confirm != nil && loading {
				c.RemoveUnseen()
				loading = false
			}
			if event.Listening {
				c.SetInterrupted(nil)
			} else if !loading {
				c.SetInterrupted(livemap.ErrNotListening)
			}
			if event.Confirm != nil {
				stopConfirming()
				c.Confirm()
				stopConfirming = confirmWhenWanted(ctx, c, event.Confirm)
			}
		}
	}
	return nil
}

// confirmWhenWanted starts one check when a watcher needs it. After stop has returned, it starts none.
func confirmWhenWanted(ctx context.Context, c *livemap.Copy, confirm func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var task sync.WaitGroup
	task.Go(func() {
		select {
		case <-ctx.Done():
		case <-c.CheckWanted():
			c.BeginCheck()
			confirm(ctx)
		}
	})
	return func() {
		cancel()
		task.Wait()
	}
}

func encodeChanges(channel string, changes []clientlib.MapEntry) []livemap.Entry {
	entries := make([]livemap.Entry, len(changes))
	for i, change := range changes {
		entries[i] = livemap.Entry{Scope: change.Scope, StreamEpoch: change.StreamEpoch}
		if change.Frame != nil {
			data := frameJSON(clientlib.Stream{Channel: channel, Scope: change.Scope}, change.Frame)
			entries[i].Position = backlog.Position(change.Position)
			entries[i].Encoded = encodeEvent("", fmt.Appendf(data[:len(data)-1], `,"stream_epoch":"%d"}`, change.StreamEpoch))
		}
	}
	return entries
}

func encodeRemoval(stream backlog.StreamName) []byte {
	return encodeEvent(eventRemoved, jsonLine(map[string]streamJSON{"stream": streamJSON(stream)}))
}

// watch is one prefix of a connection.
type watch struct {
	*livemap.Watcher
	index int
	// live is true from fanfare.synced on, unless the latest fanfare.status says otherwise.
	live bool
	// waiter stands for the watch in the wait queue of a budget. It is nil until it is first needed.
	waiter *cursor
}

// beginWatches starts the response at once, because each watch reports its own start or failure.
func (c *conn) beginWatches() bool {
	c.onRelease(func() {
		for _, w := range c.watches {
			c.closeWatch(w)
		}
	})
	c.retry = c.handler.retryDelay()
	b := appendRetry(nil, c.retry)
	for i, s := range c.request.streams {
		if err := c.request.refusals[i]; err != nil {
			b = insertIndex(append(b, c.watchFailed(i, err)...), i)
		} else {
			c.watches = append(c.watches, &watch{Watcher: c.handler.watches.Watch(backlog.Prefix(asPrefix(s)), c.grant.Identity, c.wake), index: i})
		}
	}
	c.writeHeader()
	c.startMaxAge()
	return c.writeAndFlush(c.appendHeartbeatEvent(b))
}

func (c *conn) closeWatch(w *watch) {
	w.Close()
	for b := c.budget; b != nil && w.waiter != nil; b = b.parent {
		b.waitQueue.remove(w.waiter)
	}
}

// collectChanges is collect for watches.
func (c *conn) collectChanges(b *batch) (done bool) {
	for i := 0; i < len(c.watches) && b.hasSpace(); i++ {
		if w := c.watches[(i+c.rotation)%len(c.watches)]; !c.advanceWatch(w, b) {
			c.closeWatch(w)
			c.watches = slices.DeleteFunc(c.watches, func(other *watch) bool { return other == w })
			break // the batch has the error, so collect runs again
		}
	}
	return len(c.watches) == 0
}

// advanceWatch adds a watch's events to b. It returns false if the watch has ended.
func (c *conn) advanceWatch(w *watch, b *batch) bool {
	var full *budget
	notice, err := w.Next(b.paused, func(change []byte) bool {
		if !b.hasSpace() {
			return false
		}
		if len(change) > batchBytes {
			if full = c.budget.acquire(&change[0], len(change), false); full != nil {
				return false
			}
			b.hold(c.budget, &change[0])
		}
		b.addEvent(outEvent{kind: outChange, stream: w.index, encoded: change})
		return true
	})
	if full != nil {
		w.waiter = cmp.Or(w.waiter, &cursor{wake: c.wake})
		c.handler.wakeOnCapacity(full, w.waiter)
	}
	event := outEvent{kind: outNotice, stream: w.index}
	switch {
	case err != nil:
		event.encoded = c.watchFailed(w.index, err)
	case notice == livemap.NoNotice:
		return true
	case notice == livemap.Synced:
		w.live, event.encoded = true, c.encodeWatchEvent(eventSynced, w.index, watchJSON{})
		c.log.stream(w.index).Advance(backlog.Position{})
	default:
		w.live = notice == livemap.Resumed
		event.encoded = c.encodeWatchEvent(eventStatus, w.index, watchJSON{Listening: &w.live})
	}
	b.addEvent(event)
	return err == nil
}

// watchFailed logs the error of the i-th watch, and returns its event.
func (c *conn) watchFailed(i int, err error) []byte {
	body := streamErrorBody(err)
	upstream, _ := errors.AsType[*clientlib.Error](err)
	switch memory, isMemory := errors.AsType[*livemap.MemoryError](err); {
	case isMemory:
		body.RetryIn = (livemap.MemoryRetryDelay + rand.N(livemap.MemoryRetryDelay)).Milliseconds()
		if c.handler.config.OnWatchMemory != nil {
			c.handler.config.OnWatchMemory(memory.Limit, memory.Identity)
		}
	case body.Reason == reasonUnavailable:
		body.Message, body.RetryIn = "watch is temporarily unavailable; retry later", c.handler.retryDelay().Milliseconds()
	case body.Reason == reasonLimitReached && upstream.RetryIn > 0:
		body.RetryIn = (upstream.RetryIn + c.handler.retryDelay()).Milliseconds()
	}
	c.log.stream(i).End(logReason(err))
	c.handler.logError(context.Background(), slog.LevelWarn, "SSE watch failed", err, "subject", cmp.Or(c.grant.Subject, rejectedSubject(err)))
	return c.encodeWatchEvent(eventError, i, watchJSON{errorBody: &body})
}

// watchJSON is the data of a watch's control event.
type watchJSON struct {
	Channel   string `json:"channel"`
	Prefix    string `json:"prefix"`
	Listening *bool  `json:"listening,omitempty"`
	*errorBody
}

func (c *conn) encodeWatchEvent(event string, i int, data watchJSON) []byte {
	data.Channel, data.Prefix = c.request.streams[i].Channel, c.request.streams[i].Scope
	return encodeEvent(event, jsonLine(data))
}

// SignWatch is like [Signer.Sign], for a URL whose path ends with /v1/watch. The signature covers
// its prefixes. A URL for streams is never valid for watches, nor the reverse.
func (s *Signer) SignWatch(u *url.URL, expires time.Time) (*url.URL, error) {
	return s.sign(u, expires, func(query url.Values) (signedTarget, error) {
		if !strings.HasSuffix(u.EscapedPath(), watchPath) {
			return signedTarget{}, fmt.Errorf("URL path does not end with %s", watchPath)
		}
		prefixes, invalid, err := parsePrefixes(query, s.maxStreams())
		return signedTarget{path: watchPath, streams: prefixes}, cmp.Or(err, cmp.Or(invalid...))
	})
}

// VerifyWatch is like [Signer.Verify], for a URL from [Signer.SignWatch]. It can be used as
// [Config.AuthorizeWatch].
func (s *Signer) VerifyWatch(r *http.Request, prefixes []clientlib.Prefix) (Grant, error) {
	query := r.URL.Query()
	all, _, err := parsePrefixes(query, len(query["prefix"]))
	if err != nil || slices.ContainsFunc(prefixes, func(p clientlib.Prefix) bool {
		return !slices.Contains(all, clientlib.Stream{Channel: p.Channel, Scope: p.ScopePrefix})
	}) {
		return Grant{}, &Rejection{Status: http.StatusUnauthorized, Message: "URL is not signed for the requested prefixes"}
	}
	return s.verify(query, signedTarget{path: watchPath, streams: all})
}
