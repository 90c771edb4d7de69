package cli

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"strings"
	"syscall"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/subscriptionlog"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/term"
)

// flushDelay is the maximum time for which the subscribe command buffers output.
// Buffering saves a system call per frame during a replay.
const flushDelay = time.Millisecond

// exitFlushTimeout is how long an interrupted command waits for a blocked write to standard
// output before it exits.
const exitFlushTimeout = time.Second

var errFlushDue = errors.New("output flush is due")

// subscribeOptions are the flags of fanfare subscribe.
type subscribeOptions struct {
	connection
	feed  string
	from  string
	last  uint64
	since sinceFlag
	count uint64
	json  bool
	join  joinOptions
}

func (p *program) subscribeCommand() *cobra.Command {
	var o subscribeOptions
	cmd := &cobra.Command{
		Use:   "subscribe CHANNEL SCOPE",
		Short: "Print a stream's frames as they are published",
		Long: `Print a stream's stored frames, then each new frame as it is published. The
command exits on Ctrl-C, after --count frames, at the end of a sealed stream, or
when the stream or the output pipe is closed.

If the stream is already closed, the command waits for a publish to reopen it.
The exception is when --from is a position in the closed stream: the command then
prints the remaining frames and exits. A closed stream's frames are discarded
after a 30-second grace period.

Payloads go to standard output, each followed by a newline, and status messages go
to standard error. On a terminal, control characters in payloads are shown as
escapes such as \x1b. Files and pipes receive the exact bytes.

SCOPE is an exact name; there are no wildcards. To follow all scopes of a channel,
enable its feed with "fanfare policy set CHANNEL --feed-backlog N" and pass
--feed CHANNEL instead of the arguments. Each payload is then preceded by its
scope and a tab, and the seal or close of a scope is a status message.

With --json, every event is one JSON object on standard output. To resume after
an event, pass its "position" to --from. Ephemeral (unstored) frames have no
position. These are the values of "type", each with its additional fields:

  subscribed   The server accepted the subscription.
               Fields: head, oldest, resumed, trimmed, closed, sealed
  frame        A frame arrived.
               Fields: payload (or payload_base64 if not UTF-8), created
               Optional fields: content_type, event_type, headers, sender,
               ephemeral, source (the original's scope and position, with --feed)
  caught_up    The stored frames have been replayed, and new frames follow.
  gap          Frames after the requested position may have been missed.
               Fields: reason, requested, oldest, head
  status       The server lost or restored its access to PostgreSQL.
               Fields: listening
  interrupted  The subscription failed, and the command will reconnect.
               Fields: error, retry_in_ms
  closed       The stream was closed or sealed.
               Fields: sealed

"head" is the stream's newest position, "oldest" is the oldest sequence number
that can be replayed, and "trimmed" is true if earlier frames have been discarded.

The command fails if the first attempt to subscribe fails. Once subscribed, it
reconnects automatically and resumes without skipping or repeating stored frames.
When its token expires, it rereads --token-file.`,
		Example: `  fanfare subscribe chat/messages lobby
  fanfare subscribe chat/messages lobby --from live
  fanfare subscribe --feed chat/messages
  fanfare subscribe orders 4711 --since 15m --json
  fanfare subscribe orders 4711 --from 6121518418436913241-17    # resume after this position`,
		Args: o.validateArgs,
		RunE: withFailureExitCode(func(cmd *cobra.Command, args []string) error {
			start, err := o.parseStart(cmd)
			if err != nil {
				return err
			}
			if o.feed != "" {
				return p.subscribe(cmd.Context(), &o, clientlib.Feed(o.feed), start)
			}
			return p.subscribe(cmd.Context(), &o, clientlib.Stream{Channel: args[0], Scope: args[1]}, start)
		}),
	}
	o.addFlags(cmd)
	o.join.addFlags(cmd)
	f := cmd.Flags()
	f.StringVar(&o.feed, "feed", "", "follow all scopes of `CHANNEL` through its feed")
	f.StringVar(&o.from, "from", "oldest", "where to `START`: \"oldest\" (all stored frames), \"live\" (new frames only), or a position (EPOCH-SEQUENCE) to resume after")
	f.Uint64Var(&o.last, "last", 0, "start with the newest `N` frames (not with --from)")
	f.Var(&o.since, "since", "start with the first frame stored at or after `TIME`: a duration such as 15m, a local time such as 14:02 or \"2027-01-31 14:02\", or an RFC 3339 timestamp (not with --from or --last)")
	f.Uint64Var(&o.count, "count", 0, "exit after `N` frames (default: no limit)")
	f.BoolVar(&o.json, "json", false, "print one JSON object per event")
	markCommandLineOnly(cmd, "feed")
	return cmd
}

func (o *subscribeOptions) validateArgs(cmd *cobra.Command, args []string) error {
	switch {
	case o.feed == "":
		return validateStreamArgs(cmd, args)
	case len(args) > 0:
		return usagef("--feed cannot be used with CHANNEL and SCOPE, got %s", pluralize(len(args), "argument"))
	default:
		return usageErrorFromLimitError(backlog.Feed(o.feed).ValidateReadable(), map[string]string{"scope": "feed"})
	}
}

func (o *subscribeOptions) parseStart(cmd *cobra.Command) (clientlib.Start, error) {
	switch {
	case cmd.Flags().Changed("last"):
		return clientlib.Last(o.last), nil
	case o.from == "oldest":
		return clientlib.Oldest(), nil
	case o.from == "live":
		return clientlib.Live(), nil
	}
	position, err := clientlib.ParsePosition(o.from)
	if err == nil {
		return clientlib.After(position), nil
	}
	hint := didYouMean(closestMatches(o.from, []string{"oldest", "live"}))
	if o.from != "" && strings.Trim(o.from, "0123456789") == "" {
		hint = "include the epoch, as printed by \"fanfare publish\" and \"fanfare streams\";"
	}
	return clientlib.Start{}, &usageError{fmt.Sprintf("--from must be \"oldest\", \"live\" or a position (EPOCH-SEQUENCE), got %.64q", subscriptionlog.Redact(o.from)), hint}
}

func (p *program) subscribe(ctx context.Context, o *subscribeOptions, stream clientlib.Stream, start clientlib.Start) error {
	conn, err := o.dialWithoutToken() // clientlib sends and renews the token
	if err != nil {
		return err
	}
	defer conn.Close()
	client := clientlib.New(conn, clientlib.WithTokenSource(o.token.source()), clientlib.WithLogger(slog.New(slog.DiscardHandler)))
	defer client.Close()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer term.WatchPipe(p.stdout, cancel)()

	if !o.since.IsZero() {
		if start, err = findStart(ctx, client, stream, o.since.Time); ctx.Err() != nil {
			return nil
		} else if err != nil {
			return o.explainError(ctx, err)
		}
	}

	bar := p.progressBar(p.stdout)
	printer := &eventPrinter{
		sub:           client.Subscribe(ctx, stream, start, o.join.subscribeOptions()...),
		out:           bufio.NewWriterSize(p.stdout, 64<<10),
		outDisplay:    p.display(p.stdout),
		notices:       bar.Wrap(p.stderr),
		noticeDisplay: p.display(p.stderr),
		remaining:     cmp.Or(o.count, math.MaxUint64),
		bar:           bar,
		emptyWarning:  wildcardWarning(stream),
	}
	if o.json {
		printer.json = printer.outDisplay.JSONEncoder(printer.out)
	}
	printResult := make(chan error, 1)
	go func() { printResult <- bar.Run(ctx, func() error { return printer.run(ctx) }) }()
	select {
	case err = <-printResult:
	case <-ctx.Done():
		select {
		case err = <-printResult:
		case <-time.After(exitFlushTimeout):
			return nil // a write to a full pipe cannot be canceled; process exit ends it
		}
	}
	_ = printer.sub.Close()
	if errors.Is(err, io.EOF) || errors.Is(err, syscall.EPIPE) || ctx.Err() != nil {
		return nil
	}
	// Print the resume hint only if no write failed. After a failed write, resuming from the
	// subscription's position could skip frames that were never printed.
	if _, outputFailed := errors.AsType[*outputError](err); printer.subscribed && !outputFailed {
		fmt.Fprintf(p.stderr, "resume with --from %s\n", printer.sub.Position())
	}
	return o.explainError(ctx, err)
}

// eventPrinter prints the events of a subscription.
type eventPrinter struct {
	sub           *clientlib.Subscription
	out           *bufio.Writer
	outDisplay    term.Display
	notices       io.Writer
	noticeDisplay term.Display
	json          *json.Encoder // nil without --json

	remaining  uint64 // frames left to print
	subscribed bool   // a Subscribed event has been received
	// emptyWarning is printed if the stream has no frames at first.
	emptyWarning string

	bar         *term.ProgressBar
	replayStart uint64 // the sequence number at which the progress bar shows 0%
}

// run prints events until the subscription ends. It returns io.EOF when the stream is
// closed or enough frames have been printed.
func (p *eventPrinter) run(ctx context.Context) error {
	for {
		// Wait for one event, then batch the events that arrive within flushDelay.
		err := p.printNext(ctx)
		batchCtx, cancel := context.WithTimeoutCause(ctx, flushDelay, errFlushDue)
		for err == nil {
			err = p.printNext(batchCtx)
		}
		cancel()
		if err = cmp.Or(flush(p.out), err); !errors.Is(err, errFlushDue) {
			return err
		}
	}
}

func (p *eventPrinter) printNext(ctx context.Context) error {
	if p.remaining == 0 {
		return io.EOF
	}
	event, err := p.sub.Next(ctx)
	if err != nil {
		return err
	}
	switch e := event.(type) {
	case *clientlib.Frame:
		p.remaining--
		if e.Position.Sequence > p.replayStart {
			p.bar.Set(int64(e.Position.Sequence - p.replayStart))
		}
	case *clientlib.Subscribed:
		if !p.subscribed && e.Oldest > e.Head.Sequence && !e.Ephemeral {
			fmt.Fprint(p.notices, p.emptyWarning)
		}
		p.subscribed = true
		p.startReplayProgress(e.ResumeAfter, e.Head)
	case *clientlib.Gap:
		if e.Reason != clientlib.GapEphemeralMaybeMissed {
			p.startReplayProgress(e.ResumeAfter, e.Head)
		}
	case *clientlib.CaughtUp:
		p.bar.Stop()
	case *clientlib.Interrupted:
		cause, ok := errors.AsType[*clientlib.Error](e.Err)
		if limitReached := ok && cause.Reason == clientlib.ReasonLimitReached; !p.subscribed && !limitReached {
			// The first attempt to subscribe failed. The address or token is probably
			// wrong, so do not retry.
			return e.Err
		}
	}
	if frame, ok := event.(*clientlib.Frame); ok {
		err = p.printFrame(frame)
	} else if n := newNotice(event, p.sub.Position()); n != nil {
		err = p.printNotice(n)
	}
	if err != nil {
		return &outputError{err}
	}
	return nil
}

func (p *eventPrinter) startReplayProgress(after, head clientlib.Position) {
	p.replayStart = after.Sequence
	if head.Sequence <= after.Sequence {
		p.bar.Stop()
		return
	}
	p.bar.Start(int64(min(head.Sequence-after.Sequence, p.remaining)), term.Frames)
}

func (p *eventPrinter) printFrame(frame *clientlib.Frame) error {
	if p.json != nil {
		return p.json.Encode(newFrameJSON(frame))
	}
	if source, ok := frame.Source(); ok {
		switch frame.EventType {
		case clientlib.EventTypeSourceSealed:
			return p.printNotice(&notice{text: fmt.Sprintf("scope %q sealed at %s", source.Scope, source.Position)})
		case clientlib.EventTypeSourceClosed:
			return p.printNotice(&notice{text: fmt.Sprintf("scope %q closed at %s", source.Scope, source.Position)})
		}
		if _, err := p.out.WriteString(p.outDisplay.Escape(source.Scope) + "\t"); err != nil {
			return err
		}
	}
	if _, err := p.out.Write(p.outDisplay.EscapePayload(frame.Payload)); err != nil {
		return err
	}
	return p.out.WriteByte('\n')
}

func (p *eventPrinter) printNotice(n *notice) error {
	if p.json != nil {
		return p.json.Encode(n.object)
	}
	// Flush the buffered frames first, so that frames and notices appear in order when standard
	// output and standard error go to the same terminal.
	if err := p.out.Flush(); err != nil {
		return err
	}
	text, style := n.text, term.Dim
	if p.noticeDisplay.Terminal && n.detail != "" {
		text += ": " + n.detail
	}
	if n.warning {
		style = term.Warning
	}
	_, err := fmt.Fprintln(p.notices, p.noticeDisplay.Paint(style, p.noticeDisplay.ForDiagnostics().Escape(text)))
	return err
}

// Output of subscribe --json.
type (
	// eventJSON holds the common fields. Position is the resume point after the event.
	eventJSON struct {
		Type     string `json:"type"`
		Position string `json:"position,omitempty"`
	}
	// payloadJSON has Text if the payload is valid UTF-8, and Base64 otherwise.
	payloadJSON struct {
		Text   *string `json:"payload,omitempty"`
		Base64 []byte  `json:"payload_base64,omitempty"`
	}
	frameJSON struct {
		eventJSON
		Ephemeral bool `json:"ephemeral,omitempty"`
		payloadJSON
		ContentType string            `json:"content_type,omitempty"`
		EventType   string            `json:"event_type,omitempty"`
		Headers     map[string]string `json:"headers,omitempty"`
		Sender      string            `json:"sender,omitempty"`
		Created     time.Time         `json:"created"`
		Source      *feedSourceJSON   `json:"source,omitempty"`
	}
	feedSourceJSON struct {
		Scope    string             `json:"scope"`
		Position clientlib.Position `json:"position"`
	}
	subscribedJSON struct {
		eventJSON
		Head    clientlib.Position `json:"head"`
		Oldest  uint64             `json:"oldest"`
		Resumed bool               `json:"resumed"`
		Trimmed bool               `json:"trimmed"`
		Closed  bool               `json:"closed"`
		Sealed  bool               `json:"sealed"`
	}
	closedJSON struct {
		eventJSON
		Sealed bool `json:"sealed"`
	}
	gapJSON struct {
		eventJSON
		Reason    string             `json:"reason"`
		Requested clientlib.Position `json:"requested"`
		Oldest    uint64             `json:"oldest"`
		Head      clientlib.Position `json:"head"`
	}
	statusJSON struct {
		eventJSON
		Listening bool `json:"listening"`
	}
	interruptedJSON struct {
		eventJSON
		Error         string `json:"error"`
		RetryInMillis int64  `json:"retry_in_ms"`
	}
)

func newFrameJSON(frame *clientlib.Frame) frameJSON {
	object := frameJSON{
		eventJSON:   eventJSON{Type: "frame"},
		Ephemeral:   frame.Ephemeral,
		payloadJSON: newPayloadJSON(frame.Payload),
		ContentType: frame.ContentType,
		EventType:   frame.EventType,
		Headers:     frame.Headers,
		Sender:      frame.Sender(),
		Created:     frame.Created,
	}
	if !frame.Ephemeral {
		object.Position = frame.Position.String()
	}
	if source, ok := frame.Source(); ok {
		object.Source = new(feedSourceJSON(source))
	}
	return object
}

func newPayloadJSON(payload []byte) payloadJSON {
	if utf8.Valid(payload) {
		return payloadJSON{Text: new(string(payload))}
	}
	return payloadJSON{Base64: payload}
}

// notice is the printable form of an event other than a frame.
type notice struct {
	object  any // for --json
	text    string
	detail  string // appended to text on a terminal
	warning bool
}

// newNotice returns the printable form of event, or nil for an unknown event type.
// position is the subscription's position after the event.
func newNotice(event clientlib.Event, position clientlib.Position) *notice {
	resumePoint := position.String()
	switch e := event.(type) {
	case *clientlib.Subscribed:
		return subscribedNotice(e, position)
	case *clientlib.CaughtUp:
		return &notice{object: eventJSON{"caught_up", resumePoint}, text: "caught up at " + resumePoint}
	case *clientlib.Gap:
		missing := fmt.Sprintf("frames after %s are not available", e.Requested)
		if e.Reason == clientlib.GapEphemeralMaybeMissed {
			missing = "ephemeral frames may have been missed"
		}
		return &notice{
			object:  gapJSON{eventJSON{"gap", resumePoint}, e.Reason.String(), e.Requested, e.Oldest, e.Head},
			text:    fmt.Sprintf("gap: %s (%s); continuing after %s", missing, e.Reason, resumePoint),
			detail:  gapDetails[e.Reason],
			warning: true,
		}
	case *clientlib.Status:
		text := "server lost its database access; stored frames are delayed and ephemeral frames may be missed"
		if e.Listening {
			text = "server restored its database access"
		}
		return &notice{object: statusJSON{eventJSON{"status", resumePoint}, e.Listening}, text: text, warning: !e.Listening}
	case *clientlib.Interrupted:
		return &notice{
			object:  interruptedJSON{eventJSON{"interrupted", resumePoint}, e.Err.Error(), e.RetryIn.Milliseconds()},
			text:    fmt.Sprintf("interrupted at %s: %s; reconnecting in %s", resumePoint, oneLine(interruptionCause(e.Err)), e.RetryIn.Round(time.Millisecond)),
			warning: true,
		}
	case *clientlib.Closed:
		text := "stream closed at "
		if e.Sealed {
			text = "stream sealed at "
		}
		return &notice{object: closedJSON{eventJSON{"closed", e.Last.String()}, e.Sealed}, text: text + e.Last.String()}
	default:
		return nil
	}
}

func subscribedNotice(e *clientlib.Subscribed, position clientlib.Position) *notice {
	n := &notice{
		object: subscribedJSON{eventJSON{"subscribed", position.String()}, e.Head, e.Oldest, e.Resumed, e.Trimmed, e.Closed, e.Sealed},
		text:   fmt.Sprintf("subscribed after %s; newest position is %s", position, e.Head),
	}
	switch {
	case e.Resumed:
	case e.Closed:
		n.text += "; the stream is closed, waiting for a publish to reopen it"
	case e.Trimmed && position.Sequence+1 == e.Oldest:
		n.text += fmt.Sprintf("; frames before sequence %d were trimmed", e.Oldest)
		n.detail, n.warning = gapDetails[clientlib.GapTrimmed], true
	}
	return n
}

// interruptionCause describes err without gRPC's transport details.
func interruptionCause(err error) string {
	e, ok := errors.AsType[*clientlib.Error](err)
	switch {
	case !ok:
		return err.Error()
	case e.Reason != "":
		return e.Message + " " + formatCode(e.Code, e.Reason)
	case strings.Contains(e.Message, "Error while dialing"):
		parts := strings.Split(transportCause(e.Message), ": ")
		return "cannot connect: " + parts[len(parts)-1]
	default:
		return transportCause(e.Message)
	}
}

var gapDetails = map[clientlib.GapReason]string{
	clientlib.GapTrimmed:              "the frames are outside the retention limits; see fanfare policy",
	clientlib.GapEpochChanged:         "the stream was closed and reopened, or the position belongs to another stream",
	clientlib.GapAhead:                "the position is beyond the end of the stream",
	clientlib.GapEphemeralMaybeMissed: "live delivery was interrupted; no stored frames were missed",
}
