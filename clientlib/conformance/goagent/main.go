// Command goagent is the Go client's conformance agent. It reads commands from standard
// input and writes events to standard output as JSON lines; see ../README.md.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/genproto/googleapis/rpc/code"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/clientlib"
)

// maxLineBytes is large enough for a command with a base64 payload of several MiB.
const maxLineBytes = 16 << 20

func main() { os.Exit(run(context.Background(), os.Stdin, os.Stdout, os.Stderr)) }

func run(ctx context.Context, stdin io.Reader, stdout, stderr io.Writer) int {
	ctx, cancel := context.WithCancel(ctx)
	a := &agent{out: stdout, subscriptions: map[string]context.CancelFunc{}}
	err := a.serve(ctx, stdin)
	cancel()
	a.close()
	if err != nil {
		fmt.Fprintln(stderr, "goagent:", err)
		return 1
	}
	return 0
}

type agent struct {
	client     *clientlib.Client
	publisher  *clientlib.Publisher
	goroutines sync.WaitGroup
	// subscriptions holds the function that ends each subscription or presence watch, by ID. Only
	// the serve goroutine uses it.
	subscriptions map[string]context.CancelFunc

	mu  sync.Mutex // guards the fields below
	out io.Writer
	// tokens holds the current token, followed by the tokens to switch to on later
	// refreshes.
	tokens []string
}

// serve executes commands until "quit" or the end of input.
func (a *agent) serve(ctx context.Context, stdin io.Reader) error {
	lines := bufio.NewScanner(stdin)
	lines.Buffer(nil, maxLineBytes)
	for lines.Scan() {
		var c command
		if err := json.Unmarshal(lines.Bytes(), &c); err != nil {
			return fmt.Errorf("command %.200q: %w", lines.Text(), err)
		}
		if c.Op == "quit" {
			return nil
		}
		if err := a.execute(ctx, c); err != nil {
			return err
		}
	}
	return lines.Err()
}

// callerToken is the context key of a command's own token.
type callerToken struct{}

func (a *agent) execute(ctx context.Context, c command) error {
	if c.Token != "" {
		ctx = context.WithValue(ctx, callerToken{}, c.Token)
	}
	switch c.Op {
	case "connect":
		return a.connect(ctx, c)
	case "tokens":
		a.mu.Lock()
		a.tokens = c.Tokens.values
		a.mu.Unlock()
	case "publish":
		a.goroutines.Go(func() { a.publish(ctx, c) })
	case "publish_pipelined":
		a.publishPipelined(ctx, c)
	case "seal_stream", "close_stream", "get_stream", "read_frames", "get_presence":
		a.goroutines.Go(func() {
			result, err := a.runStreamCommand(ctx, c)
			result["event"], result["id"] = "result", c.ID
			a.respond(c.ID, result, err)
		})
	case "revoke":
		a.goroutines.Go(func() {
			until, err := a.client.Revoke(ctx, c.Subject)
			a.respond(c.ID, map[string]any{"event": "result", "id": c.ID, "until": until.Unix()}, err)
		})
	case "enqueue":
		a.goroutines.Go(func() {
			task, err := a.client.Enqueue(ctx, c.Channel, c.Group, c.Payload, clientlib.EnqueueOptions{IdempotencyKey: c.IdempotencyKey, UniqueKey: c.UniqueKey})
			a.respond(c.ID, map[string]any{"event": "result", "id": c.ID, "task_id": strconv.FormatInt(task.ID, 10), "duplicate": task.Duplicate}, err)
		})
	case "publish_batch":
		a.goroutines.Go(func() { a.publishBatch(ctx, c) })
	case "subscribe":
		start, err := c.Start.toClientStart()
		if err != nil {
			return err
		}
		s := a.client.Subscribe(ctx, c.stream(), start, c.subscribeOptions()...)
		a.subscriptions[c.ID] = func() { _ = s.Close() }
		a.goroutines.Go(func() { a.forwardEvents(ctx, c.ID, s) })
	case "watch_presence":
		ctx, cancel := context.WithCancel(ctx)
		a.subscriptions[c.ID] = cancel
		a.goroutines.Go(func() { a.watchPresence(ctx, c) })
	case "watch":
		ctx, cancel := context.WithCancel(ctx)
		a.subscriptions[c.ID] = cancel
		a.goroutines.Go(func() { a.watch(ctx, c) })
	case "work":
		a.goroutines.Go(func() { a.work(ctx, c) })
	case "close":
		a.respond(c.ID, notice{ID: c.ID, Event: "result"}, a.client.Close())
	case "unsubscribe":
		if end := a.subscriptions[c.ID]; end != nil {
			delete(a.subscriptions, c.ID)
			end()
		}
	default:
		a.emit(errorEvent{ID: c.ID, Event: "error", Code: "UNIMPLEMENTED"})
	}
	return nil
}

func (a *agent) connect(ctx context.Context, c command) (err error) {
	if a.client != nil {
		return errors.New("already connected")
	}
	options := []clientlib.Option{
		clientlib.WithLogger(slog.Default()),
		clientlib.WithIdleTimeout(time.Duration(c.IdleMillis) * time.Millisecond),
		clientlib.WithAttemptTimeout(time.Duration(c.TimeoutMillis) * time.Millisecond),
	}
	if file := os.Getenv("FANFARE_CONFORMANCE_CA_FILE"); file != "" {
		ca, err := os.ReadFile(file)
		if err != nil {
			return err
		}
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM(ca)
		options = append(options, clientlib.WithTLS(&tls.Config{RootCAs: roots}))
	}
	if c.Session {
		options = append(options, clientlib.WithSession())
	}
	if c.Tokens.enabled {
		options = append(options, clientlib.WithTokenSource(a.token))
	}
	if c.TokenURL != "" {
		options = append(options, clientlib.WithTokenSource(func(context.Context, bool) (string, error) { return fetchToken(c.TokenURL) }))
	}
	if a.client, err = clientlib.Dial(strings.Join(c.Targets, ","), options...); err != nil {
		return err
	}
	a.publisher = a.client.NewPublisher(ctx)
	a.emit(map[string]any{"event": "connected", "language": "go", "features": []string{"session"}})
	return nil
}

// token is a clientlib.TokenSource that returns the caller's own token, or else the current one. If
// refresh is true and an unused token remains, it first switches to that token.
func (a *agent) token(ctx context.Context, refresh bool) (string, error) {
	if token, ok := ctx.Value(callerToken{}).(string); ok {
		return token, nil
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if refresh && len(a.tokens) > 1 {
		a.tokens = a.tokens[1:]
	}
	if len(a.tokens) == 0 {
		return "", errors.New("no tokens configured")
	}
	return a.tokens[0], nil
}

// fetchToken has no timeout, and fails with an error that a server could also have sent.
func fetchToken(url string) (string, error) {
	response, err := http.Get(url)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return "", status.Error(codes.PermissionDenied, response.Status)
	}
	token, err := io.ReadAll(response.Body)
	return string(token), err
}

// work reports each task of a group and completes it, until the agent quits.
func (a *agent) work(ctx context.Context, c command) {
	err := a.client.Work(ctx, c.Channel, c.Group, func(ctx context.Context, task *clientlib.Task) error {
		a.emit(map[string]any{"event": "task", "id": c.ID, "payload": task.Payload})
		time.Sleep(time.Duration(c.HandlerMillis) * time.Millisecond)
		return ctx.Err()
	}, clientlib.WorkOptions{})
	if ctx.Err() == nil {
		a.respond(c.ID, nil, err)
	}
}

func (a *agent) close() {
	if a.client == nil {
		return
	}
	_ = a.client.Close()
	a.goroutines.Wait()
}

func (a *agent) publish(ctx context.Context, c command) {
	if c.TimeoutMillis > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Duration(c.TimeoutMillis)*time.Millisecond)
		defer cancel()
	}
	result, err := a.client.Publish(ctx, c.frameInput())
	a.respond(c.ID, encodePublished(c.ID, result), err)
}

// publishPipelined queues the frame before it returns, to preserve the order of commands.
func (a *agent) publishPipelined(ctx context.Context, c command) {
	pending, err := a.publisher.Publish(ctx, c.frameInput())
	if err != nil {
		a.emit(encodeError(c.ID, err))
		return
	}
	if c.IgnoreResult {
		return
	}
	a.goroutines.Go(func() {
		result, err := pending.Wait(ctx)
		a.respond(c.ID, encodePublished(c.ID, result), err)
	})
}

// runStreamCommand runs seal_stream, close_stream, get_stream, get_presence or read_frames and
// returns the JSON fields of the result. The map is never nil, even if the command fails.
func (a *agent) runStreamCommand(ctx context.Context, c command) (map[string]any, error) {
	switch c.Op {
	case "seal_stream":
		last, err := a.client.SealStream(ctx, c.stream())
		return map[string]any{"last": last}, err
	case "close_stream":
		last, err := a.client.CloseStream(ctx, c.stream(), clientlib.CloseOptions{})
		return map[string]any{"last": last}, err
	case "get_presence":
		members, err := a.client.GetPresence(ctx, c.stream())
		return map[string]any{"members": members}, err
	case "get_stream":
		s, err := a.client.GetStream(ctx, c.stream())
		return map[string]any{"head": s.Head, "oldest": strconv.FormatUint(s.Oldest, 10), "closed": s.Closed, "sealed": s.Sealed}, err
	default:
		page, err := a.client.ReadFrames(ctx, c.stream(), clientlib.ReadOptions{After: c.After, Limit: int(c.Limit)})
		return encodePage(c.ID, page), err
	}
}

// respond emits event, or an error event if err is not nil.
func (a *agent) respond(id string, event any, err error) {
	if err != nil {
		event = encodeError(id, err)
	}
	a.emit(event)
}

func (a *agent) publishBatch(ctx context.Context, c command) {
	frames := make([]clientlib.FrameInput, len(c.Frames))
	for i, f := range c.Frames {
		frames[i] = f.frameInput()
	}
	results, err := a.client.PublishBatch(ctx, frames)
	if err != nil {
		a.emit(encodeError(c.ID, err))
		return
	}
	batch := publishedBatchEvent{ID: c.ID, Event: "published_batch"}
	for _, r := range results {
		batch.Results = append(batch.Results, encodeResult(r))
	}
	a.emit(batch)
}

// forwardEvents emits events from s until the subscription ends.
func (a *agent) forwardEvents(ctx context.Context, id string, s *clientlib.Subscription) {
	for e, err := range s.All(ctx) {
		if err != nil {
			a.emit(encodeError(id, err))
			return
		}
		a.emit(encodeEvent(id, e))
	}
	a.emit(notice{ID: id, Event: "ended"})
}

func (a *agent) watchPresence(ctx context.Context, c command) {
	for u, err := range a.client.WatchPresence(ctx, c.stream(), c.subscribeOptions()...) {
		if errors.Is(err, context.Canceled) {
			a.emit(notice{ID: c.ID, Event: "ended"})
			return
		}
		a.respond(c.ID, map[string]any{"id": c.ID, "event": "presence", "members": u.Members, "joined": u.Joined, "updated": u.Updated, "left": u.Left}, err)
	}
}

func (a *agent) watch(ctx context.Context, c command) {
	for u, err := range a.client.Watch(ctx, clientlib.Prefix{Channel: c.Channel, ScopePrefix: c.Prefix}) {
		if errors.Is(err, context.Canceled) {
			a.emit(notice{ID: c.ID, Event: "ended"})
			return
		}
		entries := map[string]map[string]any{}
		for scope, entry := range u.Entries {
			entries[scope] = encodeEvent(c.ID, entry.Frame)
			entries[scope]["stream_epoch"] = strconv.FormatUint(entry.StreamEpoch, 10)
		}
		a.respond(c.ID, map[string]any{"id": c.ID, "event": "map", "entries": entries, "changed": u.Changed, "removed": u.Removed, "live": u.Live}, err)
	}
}

// emit writes an event. It ignores write errors, which mean that the test process has
// exited. In that case stdin is closed too, so the agent is about to stop.
func (a *agent) emit(event any) {
	line, err := json.Marshal(event)
	if err != nil {
		panic(err) // events contain only encodable types
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	_, _ = a.out.Write(append(line, '\n'))
}

// command is the union of all commands' fields. Bytes are base64, and 64-bit numbers are
// strings.
type command struct {
	Op            string      `json:"op"`
	ID            string      `json:"id"`
	Targets       []string    `json:"targets"`
	Session       bool        `json:"session"`
	Tokens        tokensField `json:"tokens"`
	Token         string      `json:"token"`
	TokenURL      string      `json:"token_url"`
	IdleMillis    int         `json:"idle_timeout_ms"`
	TimeoutMillis int         `json:"timeout_ms"`
	Subject       string      `json:"subject"`
	Prefix        string      `json:"prefix"`
	Group         string      `json:"group"`
	UniqueKey     string      `json:"unique_key"`
	HandlerMillis int         `json:"handler_ms"`
	IgnoreResult  bool        `json:"ignore_result"`
	Start         start       `json:"start"`
	Frames        []command   `json:"frames"`

	After *clientlib.Position `json:"after"`
	Limit uint32              `json:"limit"`
	Join  *clientlib.Member   `json:"join"`

	Channel          string            `json:"channel"`
	Scope            string            `json:"scope"`
	Payload          []byte            `json:"payload"`
	ContentType      string            `json:"content_type"`
	EventType        string            `json:"event_type"`
	Headers          map[string]string `json:"headers"`
	IdempotencyKey   string            `json:"idempotency_key"`
	ExpectedSequence *uint64           `json:"expected_sequence,string"`
	Ephemeral        bool              `json:"ephemeral"`
	Seal             bool              `json:"seal"`
}

// tokensField holds the "tokens" field, which is a boolean in the "connect" command and a
// list in the "tokens" command.
type tokensField struct {
	enabled bool
	values  []string
}

func (t *tokensField) UnmarshalJSON(raw []byte) error {
	if json.Unmarshal(raw, &t.enabled) == nil {
		return nil
	}
	return json.Unmarshal(raw, &t.values)
}

func (c *command) stream() clientlib.Stream {
	return clientlib.Stream{Channel: c.Channel, Scope: c.Scope}
}

func (c *command) subscribeOptions() []clientlib.SubscribeOption {
	if c.Join == nil {
		return nil
	}
	return []clientlib.SubscribeOption{clientlib.WithJoin(*c.Join)}
}

func (c *command) frameInput() clientlib.FrameInput {
	f := clientlib.FrameInput{
		Stream:         c.stream(),
		Payload:        c.Payload,
		ContentType:    c.ContentType,
		EventType:      c.EventType,
		Headers:        c.Headers,
		IdempotencyKey: c.IdempotencyKey,
		Ephemeral:      c.Ephemeral,
		Seal:           c.Seal,
	}
	if c.ExpectedSequence != nil {
		f.Expected = &clientlib.Expected{Sequence: *c.ExpectedSequence}
	}
	return f
}

// start is the start point of a subscription. Exactly one field is set.
type start struct {
	Oldest bool                `json:"oldest"`
	Live   bool                `json:"live"`
	After  *clientlib.Position `json:"after"`
	Last   *uint64             `json:"last,string"`
}

func (s start) toClientStart() (clientlib.Start, error) {
	switch {
	case s.Oldest:
		return clientlib.Oldest(), nil
	case s.Live:
		return clientlib.Live(), nil
	case s.After != nil:
		return clientlib.After(*s.After), nil
	case s.Last != nil:
		return clientlib.Last(*s.Last), nil
	default:
		return clientlib.Start{}, errors.New("subscribe has no start")
	}
}

// notice is a subscription event without data.
type notice struct {
	ID    string `json:"id"`
	Event string `json:"event"`
}

// errorEvent reports a failed command or subscription.
type errorEvent struct {
	ID     string `json:"id"`
	Event  string `json:"event"`
	Code   string `json:"code"`
	Reason string `json:"reason"`
}

func encodeError(id string, err error) errorEvent {
	f := errorEvent{ID: id, Event: "error", Code: codeName(status.Code(err))}
	var clientErr *clientlib.Error
	if errors.As(err, &clientErr) {
		f.Code, f.Reason = codeName(clientErr.Code), clientErr.Reason
	}
	return f
}

// codeName returns a code's canonical name, such as INVALID_ARGUMENT.
func codeName(c codes.Code) string { return code.Code(c).String() }

type result struct {
	Position  *clientlib.Position `json:"position"`
	Duplicate bool                `json:"duplicate"`
}

func encodeResult(p clientlib.Published) result {
	return result{Position: optionalPosition(p.Position), Duplicate: p.Duplicate}
}

// optionalPosition returns nil for an ephemeral frame's zero position.
func optionalPosition(p clientlib.Position) *clientlib.Position {
	if p.IsZero() {
		return nil
	}
	return &p
}

type publishedEvent struct {
	ID    string `json:"id"`
	Event string `json:"event"`
	result
}

func encodePublished(id string, p clientlib.Published) publishedEvent {
	return publishedEvent{ID: id, Event: "published", result: encodeResult(p)}
}

type publishedBatchEvent struct {
	ID      string   `json:"id"`
	Event   string   `json:"event"`
	Results []result `json:"results"`
}

func encodePage(id string, p clientlib.Page) map[string]any {
	frames, gap := []any{}, ""
	for _, f := range p.Frames {
		frames = append(frames, encodeEvent(id, f))
	}
	if p.Gap != nil {
		gap = p.Gap.Reason.String()
	}
	return map[string]any{"frames": frames, "gap": gap, "trimmed": p.Trimmed, "next": p.Next, "head": p.Head, "closed": p.Closed, "sealed": p.Sealed}
}

// encodeEvent converts a subscription event to its JSON fields.
func encodeEvent(id string, e clientlib.Event) map[string]any {
	fields := map[string]any{"id": id}
	buildEvent := func(name string, extra map[string]any) map[string]any {
		fields["event"] = name
		maps.Copy(fields, extra)
		return fields
	}
	switch e := e.(type) {
	case *clientlib.Frame:
		headers := e.Headers
		if headers == nil {
			headers = map[string]string{}
		}
		return buildEvent("frame", map[string]any{
			"position": optionalPosition(e.Position), "payload": append([]byte{}, e.Payload...), "content_type": e.ContentType,
			"event_type": e.EventType, "headers": headers, "ephemeral": e.Ephemeral,
		})
	case *clientlib.Subscribed:
		return buildEvent("subscribed", map[string]any{
			"head": e.Head, "oldest": strconv.FormatUint(e.Oldest, 10), "resume_after": e.ResumeAfter, "resumed": e.Resumed,
			"trimmed": e.Trimmed, "closed": e.Closed, "sealed": e.Sealed,
		})
	case *clientlib.CaughtUp:
		return buildEvent("caught_up", map[string]any{"position": e.Position})
	case *clientlib.Gap:
		return buildEvent("gap", map[string]any{
			"reason": e.Reason.String(), "requested": e.Requested, "oldest": strconv.FormatUint(e.Oldest, 10),
			"head": e.Head, "resume_after": e.ResumeAfter,
		})
	case *clientlib.Status:
		return buildEvent("status", map[string]any{"listening": e.Listening})
	case *clientlib.Closed:
		return buildEvent("closed", map[string]any{"last": e.Last, "sealed": e.Sealed})
	case *clientlib.Interrupted:
		cause, _ := errors.AsType[*clientlib.Error](e.Err)
		return buildEvent("interrupted", map[string]any{"revoked": cause != nil && cause.Revoked})
	default:
		return buildEvent(fmt.Sprintf("%T", e), nil)
	}
}
