package cli

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/term"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/app"
)

// publishOptions are the flags of fanfare publish.
type publishOptions struct {
	connection
	data, file             string
	lines                  bool
	eventType, contentType string
	headers                []string
	key                    string
	expectedSequence       uint64
	ephemeral, seal        bool
	json                   bool
}

// successVerb returns the word that describes a successful publish in the command's
// output.
func (o *publishOptions) successVerb() string {
	if o.ephemeral {
		return "published"
	}
	return "stored"
}

func (p *program) publishCommand() *cobra.Command {
	var o publishOptions
	cmd := &cobra.Command{
		Use:   "publish CHANNEL SCOPE",
		Short: "Publish a frame, or one frame per input line",
		Long: `Publish a frame and print its position once the frame is committed. The payload
comes from --data, --file or standard input.

A position has the form EPOCH-SEQUENCE. SEQUENCE is the frame's number within the
stream, starting at 1. EPOCH distinguishes frames that reuse a sequence number,
for example after the stream is closed and reopened.

With --lines, each line of standard input becomes a frame, including empty lines.
The line ending (LF or CRLF) and a byte order mark are removed, and UTF-16 with
such a mark becomes UTF-8. Positions are printed in input order.
Temporary errors, such as a server restart, are retried without storing a line
twice. Sending stops at the first failure, but lines already in flight may still
be stored. The error lists which lines were stored, which were not, and which
have an unknown outcome.

With --seal, the stream is marked as complete after this frame; see
"fanfare seal". With both --seal and --lines, the stream is sealed at the end of
the input, and only if every line was stored.

With --ephemeral, the frame is delivered to current subscribers but not stored.
It has no position, so none is printed (null with --json).`,
		Example: `  fanfare publish chat/messages lobby --data 'hello'
  fanfare publish images plan-7 --file plan.png --content-type image/png
  fanfare publish import run-12 --lines < rows.jsonl > positions
  jq -c '.[]' rows.json | fanfare publish import run-12 --lines
  make 2>&1 | fanfare publish builds/log 42 --lines --seal
  fanfare publish orders 4711 --data paid --idempotency-key payment-99  # safe to retry
  fanfare publish orders 4711 --data paid --expected-sequence 3         # fails unless the newest sequence number is 3
  fanfare publish chat/typing lobby --data ann --ephemeral              # not stored`,
		Args: withPayloadHint(validateStreamArgs),
		RunE: withFailureExitCode(func(cmd *cobra.Command, args []string) error {
			frame, err := o.buildFrame(cmd, args)
			if err != nil {
				return err
			}
			// By default, writing to a closed pipe kills the process. Ignore the signal, so
			// that the command can still report which frames were stored.
			signal.Ignore(syscall.SIGPIPE)
			if o.lines && o.seal {
				return p.publishLinesAndSeal(cmd.Context(), &o, frame)
			}
			if o.lines {
				return p.publishLines(cmd.Context(), &o, frame)
			}
			return p.publishOne(cmd.Context(), &o, cmd, frame)
		}),
	}
	o.addFlags(cmd)
	o.addTimeoutFlag(cmd, defaultTimeout, "request timeout; with --lines, it limits the wait for each line, including retries")
	f := cmd.Flags()
	f.StringVar(&o.data, "data", "", "use this text as the payload")
	f.StringVar(&o.file, "file", "", "read the payload from `PATH`")
	f.BoolVar(&o.lines, "lines", false, "publish each input line as a frame (not with --idempotency-key or --expected-sequence)")
	f.StringVar(&o.eventType, "event-type", "", "application-defined event type")
	f.StringVar(&o.contentType, "content-type", "", "media type of the payload, such as application/json")
	f.StringArrayVar(&o.headers, "header", nil, "add the header `NAME=VALUE` (repeatable)")
	f.StringVar(&o.key, "idempotency-key", "", "idempotency key; a retry with the same key stores nothing and prints the original position")
	f.Uint64Var(&o.expectedSequence, "expected-sequence", 0, "publish only if the stream's newest sequence number is `N` (0 for an empty stream)")
	f.BoolVar(&o.ephemeral, "ephemeral", false, "deliver without storing (not with --idempotency-key or --expected-sequence)")
	f.BoolVar(&o.seal, "seal", false, "seal the stream after the last frame (not with --ephemeral)")
	f.BoolVar(&o.json, "json", false, "print one JSON object per published frame")
	return cmd
}

// buildFrame builds the frame from the flags, without its payload.
func (o *publishOptions) buildFrame(cmd *cobra.Command, args []string) (*fanfarev1.FrameInput, error) {
	stream := streamFromArgs(args)
	frame := &fanfarev1.FrameInput{
		Channel:        stream.Channel,
		Scope:          stream.Scope,
		ContentType:    o.contentType,
		EventType:      o.eventType,
		IdempotencyKey: o.key,
		Ephemeral:      o.ephemeral,
		Seal:           o.seal && !o.lines,
	}
	if cmd.Flags().Changed("expected-sequence") {
		frame.ExpectedSequence = &o.expectedSequence
	}
	var err error
	if frame.Headers, err = parseHeaders(o.headers); err != nil {
		return nil, err
	}
	return frame, checkFrame(frame)
}

// fieldFlags maps the names of request fields to the flags that set them.
var fieldFlags = map[string]string{
	"content_type":      "content-type",
	"event_type":        "event-type",
	"headers":           "header",
	"idempotency_key":   "idempotency-key",
	"expected_sequence": "expected-sequence",
	"delay":             "delay",
	"max_attempts":      "max-attempts",
	"unique_key":        "unique-key",
	"lease":             "lease",
	"state":             "state",

	"release_key_on_claim": "release-key-on-claim",
}

// checkFrame checks frame against the protocol's fixed limits. It does not check the
// payload size, because that limit depends on the server's configuration.
func checkFrame(frame *fanfarev1.FrameInput) error {
	publication := backlog.Publication{
		Stream:         backlog.StreamName{Channel: frame.GetChannel(), Scope: frame.GetScope()},
		ContentType:    frame.GetContentType(),
		EventType:      frame.GetEventType(),
		Headers:        frame.GetHeaders(),
		IdempotencyKey: frame.GetIdempotencyKey(),
		Ephemeral:      frame.GetEphemeral(),
	}
	if frame.ExpectedSequence != nil {
		publication.Expected = &backlog.Expectation{Sequence: frame.GetExpectedSequence()}
	}
	return usageErrorFromLimitError(publication.Validate(math.MaxInt), fieldFlags)
}

func parseHeaders(entries []string) (map[string]string, error) {
	if len(entries) == 0 {
		return nil, nil
	}
	headers := make(map[string]string, len(entries))
	for _, entry := range entries {
		name, value, found := strings.Cut(entry, "=")
		if !found || name == "" {
			return nil, usagef("--header must be NAME=VALUE, got %q", entry)
		}
		if _, duplicate := headers[name]; duplicate {
			return nil, usagef("duplicate --header %q", name)
		}
		headers[name] = value
	}
	return headers, nil
}

func (p *program) publishOne(ctx context.Context, o *publishOptions, cmd *cobra.Command, frame *fanfarev1.FrameInput) error {
	var err error
	if frame.Payload, err = p.loadPayload(ctx, cmd, o.data, o.file); err != nil {
		return err
	}
	err = o.call(ctx, func(ctx context.Context, conn *grpc.ClientConn) error {
		response, err := fanfarev1.NewFanfareServiceClient(conn).Publish(ctx, &fanfarev1.PublishRequest{Frame: frame})
		if err != nil {
			return err
		}
		out := bufio.NewWriter(p.stdout)
		if err := cmp.Or(positionPrinter{out, o.json}.print(response, 0), flush(out)); err != nil {
			return withPublishOutcome(err, response)
		}
		switch {
		case o.json:
		case response.GetDuplicate():
			fmt.Fprintln(p.stderr, "duplicate key: nothing was stored; the position is that of the original frame")
		case response.GetPosition() == nil:
			p.confirmEphemeral("")
		}
		return nil
	})
	switch {
	case o.ephemeral:
		return withRetryAdvice(err, "the frame may have been published; a retry could deliver it twice")
	case o.key == "":
		return withRetryAdvice(err, "the frame may have been stored; a retry could store it twice (use --idempotency-key to make retries safe)")
	default:
		return withRetryAdvice(err, "the frame may have been stored; it is safe to retry with the same --idempotency-key")
	}
}

// confirmEphemeral prints a confirmation on a terminal, since ephemeral frames have no
// position to print.
func (p *program) confirmEphemeral(prefix string) {
	if term.IsTerminal(p.stderr) {
		fmt.Fprintln(p.stderr, p.display(p.stderr).Paint(term.Dim, prefix+"published, not stored"))
	}
}

// withPublishOutcome wraps an error that occurred while printing the result of a successful
// publish. It adds that result to the message, so that the user does not retry and store
// the frame twice.
func withPublishOutcome(err error, response *fanfarev1.PublishResponse) error {
	if response.GetPosition() == nil {
		return fmt.Errorf("%w; the ephemeral frame was published", err)
	}
	position := formatPosition(response.GetPosition())
	if response.GetDuplicate() {
		return fmt.Errorf("%w; duplicate key: the original frame is at %s", err, position)
	}
	return fmt.Errorf("%w; the frame was stored at %s", err, position)
}

func (p *program) loadPayload(ctx context.Context, cmd *cobra.Command, data, path string) ([]byte, error) {
	switch {
	case cmd.Flags().Changed("data"):
		return []byte(data), nil
	case cmd.Flags().Changed("file"):
		file, err := os.Open(path)
		if err != nil {
			return nil, err
		}
		defer file.Close()
		return readPayload(file)
	default:
		if term.IsTerminal(p.stdin) {
			fmt.Fprintln(p.stderr, "reading payload from the terminal; press Ctrl-D to finish, or use --data")
		}
		return readUntilCanceled(ctx, func() ([]byte, error) { return readPayload(p.stdin) })
	}
}

func readPayload(r io.Reader) ([]byte, error) {
	payload, err := io.ReadAll(io.LimitReader(r, app.MaxMessageBytes+1))
	if err != nil {
		return nil, fmt.Errorf("reading the payload: %w", err)
	}
	if len(payload) > app.MaxMessageBytes {
		return nil, fmt.Errorf("payload exceeds %d bytes", app.MaxMessageBytes)
	}
	return payload, nil
}

// readUntilCanceled runs read but returns early if ctx is canceled. A read from standard
// input cannot be canceled, so after an early return the reading goroutine may stay
// blocked until the process exits.
func readUntilCanceled[T any](ctx context.Context, read func() (T, error)) (T, error) {
	c := make(chan readResult[T], 1)
	go func() {
		value, err := read()
		c <- readResult[T]{value, err}
	}()
	select {
	case r := <-c:
		return r.message, r.err
	case <-ctx.Done():
		var zero T
		return zero, errors.New("interrupted while reading standard input; nothing was sent")
	}
}

// positionPrinter prints the results of successful publishes.
type positionPrinter struct {
	out  io.Writer
	json bool
}

// publishedJSON is one line of publish --json.
type publishedJSON struct {
	Type string `json:"type"`
	// Position is nil for an ephemeral frame.
	Position  *string `json:"position"`
	Duplicate bool    `json:"duplicate"`
	// Line is the 1-based input line number. It is set only with --lines.
	Line uint64 `json:"line,omitempty"`
}

// print prints one result. The line argument is the input line number, or 0 without
// --lines. For an ephemeral frame, nothing is printed unless the output is JSON.
func (p positionPrinter) print(response *fanfarev1.PublishResponse, line uint64) error {
	var position *string
	if response.GetPosition() != nil {
		position = new(formatPosition(response.GetPosition()))
	}
	var err error
	switch {
	case p.json:
		err = json.NewEncoder(p.out).Encode(publishedJSON{"published", position, response.GetDuplicate(), line})
	case position != nil:
		_, err = fmt.Fprintln(p.out, *position)
	}
	if err != nil {
		return &outputError{err}
	}
	return nil
}
