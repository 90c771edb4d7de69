package cli

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/textfile"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/term"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/app"
)

// maxLinesInFlight limits the lines that are sent but not yet reported. It is large enough
// to fill the server's batches, and bounds how many lines can be stored after a failed one.
const maxLinesInFlight = 512

var errAckTimeout = status.Error(codes.DeadlineExceeded, "timed out waiting for an acknowledgment")

// linePublisher implements publish --lines. One goroutine passes lines to a
// clientlib.Publisher, and another reports their results in input order.
type linePublisher struct {
	options *publishOptions
	// sent holds the lines that await reporting. It is closed when sending stops.
	sent chan *clientlib.Pending
	// stopSending lets the lines in flight finish, whereas abort fails them.
	stopSending context.CancelFunc
	abort       context.CancelCauseFunc
	out         *bufio.Writer
	// outputErr is the first error from writing the output.
	outputErr error
	outcomes  lineOutcomes
}

// publishLines publishes one frame per input line, taking all fields except the payload
// from template. It prints the positions in input order.
func (p *program) publishLines(parent context.Context, o *publishOptions, template *fanfarev1.FrameInput) error {
	ctx, abort := context.WithCancelCause(context.WithoutCancel(parent))
	defer abort(nil)
	defer context.AfterFunc(parent, func() { abort(errInterrupted) })()
	conn, err := o.dialWithoutToken(abortIfUnreachable(abort)) // clientlib sends and renews the token
	if err != nil {
		return err
	}
	defer conn.Close()
	client := clientlib.New(conn, clientlib.WithTokenSource(o.token.source()), clientlib.WithLogger(slog.New(slog.DiscardHandler)))
	defer client.Close()
	publisher := client.NewPublisher(ctx)

	bar := p.progressBar(p.stdin)
	progressInBytes := startProgress(bar, p.stdin)
	sendCtx, stopSending := context.WithCancel(ctx)
	defer stopSending()
	r := &linePublisher{
		options:     o,
		sent:        make(chan *clientlib.Pending, maxLinesInFlight-2), // each goroutine holds one more line
		stopSending: stopSending,
		abort:       abort,
		out:         bufio.NewWriterSize(bar.Wrap(p.stdout), 64<<10),
		outcomes:    lineOutcomes{verb: o.successVerb()},
	}
	start := time.Now()
	var sent sendResult
	go func() {
		defer close(r.sent)
		sent = r.send(sendCtx, publisher, template, p.stdin)
	}()
	err = bar.Run(ctx, func() error {
		r.report(bar, progressInBytes)
		// A publisher that was refused or stopped has failed a line or ended send, so finish reports it.
		_ = publisher.Close()
		return r.finish(ctx, sent)
	})
	if err == nil && o.ephemeral && !o.json && sent.count > 0 {
		p.confirmEphemeral(pluralize(int(sent.count), "line") + " ")
	}
	if elapsed := time.Since(start); err == nil && bar != nil && elapsed >= term.ProgressDelay {
		fmt.Fprintf(p.stderr, "%s published in %s (%.0f/s)\n", pluralize(int(sent.count), "line"), elapsed.Round(10*time.Millisecond), float64(sent.count)/elapsed.Seconds())
	}
	return err
}

// abortIfUnreachable calls abort if the first call cannot be started. A wrong address then
// fails at once, as in other commands, while later outages are retried.
func abortIfUnreachable(abort context.CancelCauseFunc) grpc.DialOption {
	var reached atomic.Bool
	return grpc.WithStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
		call, err := open(ctx, desc, conn, method, options...)
		if !reached.Swap(true) && err != nil {
			abort(err)
		}
		return call, err
	})
}

// publishLinesAndSeal publishes the input and then seals the stream in a separate call.
// Setting the seal flag on the last frame would require holding back each line until the
// next is read. It could also seal the stream even though an earlier line was rejected.
func (p *program) publishLinesAndSeal(ctx context.Context, o *publishOptions, template *fanfarev1.FrameInput) error {
	if err := p.publishLines(ctx, o, template); err != nil {
		return fmt.Errorf("--seal skipped: %w", err)
	}
	if _, err := o.sealStream(ctx, backlog.StreamName{Channel: template.GetChannel(), Scope: template.GetScope()}); err != nil {
		return fmt.Errorf("sealing the stream: %w; every line was stored, so retry with \"fanfare seal\"", err)
	}
	return nil
}

// startProgress starts bar and reports whether it counts bytes, which is possible only
// if the size of the input is known.
func startProgress(bar *term.ProgressBar, input io.Reader) (progressInBytes bool) {
	if size := bytesLeft(input); size > 0 {
		bar.Start(size, term.Bytes)
		return true
	}
	bar.Start(0, term.Lines)
	return false
}

// bytesLeft returns the unread size of a regular file, or 0 for other inputs.
func bytesLeft(input io.Reader) int64 {
	file, ok := input.(*os.File)
	if !ok {
		return 0
	}
	info, err := file.Stat()
	if err != nil || !info.Mode().IsRegular() {
		return 0
	}
	offset, err := file.Seek(0, io.SeekCurrent)
	if err != nil {
		return 0
	}
	return info.Size() - offset
}

// sendResult is the result of linePublisher.send.
type sendResult struct {
	// count is the number of lines sent.
	count uint64
	// reachedEOF is true if the entire input was sent.
	reachedEOF bool
	// err is the error from reading the next line, if any.
	err error
}

// send publishes lines until the input ends or ctx is done. It reads in a separate
// goroutine because reads cannot be interrupted.
func (r *linePublisher) send(ctx context.Context, publisher *clientlib.Publisher, template *fanfarev1.FrameInput, input io.Reader) (sent sendResult) {
	frame := clientlib.FrameInput{
		Stream:      clientlib.Stream{Channel: template.GetChannel(), Scope: template.GetScope()},
		ContentType: template.GetContentType(),
		EventType:   template.GetEventType(),
		Headers:     template.GetHeaders(),
		Ephemeral:   template.GetEphemeral(),
	}
	reader := bufio.NewReaderSize(textfile.NewReader(input), 64<<10)
	lines := receiveAsync(func() ([]byte, error) { return readLine(reader) }, ctx.Done())
	for {
		var line readResult[[]byte]
		select {
		case line = <-lines:
		case <-ctx.Done():
		}
		switch {
		case errors.Is(line.err, io.EOF):
			sent.reachedEOF = true
			return sent
		case line.err != nil || ctx.Err() != nil:
			sent.err = line.err
			return sent
		}
		frame.Payload = line.message
		pending, err := publisher.Publish(ctx, frame)
		if err != nil {
			if ctx.Err() == nil {
				r.abort(err) // records why the publisher has stopped
			}
			return sent
		}
		sent.count++
		r.sent <- pending
	}
}

// readLine returns the next line without its line ending, or io.EOF. The final line ending is
// optional.
func readLine(r *bufio.Reader) ([]byte, error) {
	line := []byte{}
	for {
		part, err := r.ReadSlice('\n')
		line = append(line, part...)
		switch {
		case err == nil, errors.Is(err, io.EOF) && len(line) > 0:
			line = bytes.TrimSuffix(bytes.TrimSuffix(line, []byte("\n")), []byte("\r"))
			return bytes.TrimPrefix(line, []byte("\ufeff")), nil // concatenated files keep their marks
		case !errors.Is(err, bufio.ErrBufferFull):
			return nil, err
		case len(line) > app.MaxMessageBytes:
			return nil, fmt.Errorf("line exceeds %d bytes", app.MaxMessageBytes)
		}
	}
}

// report prints the position of each sent line. It continues after a failure, to learn the
// outcome of the lines in flight. Output is batched under load, but is flushed before
// waiting.
func (r *linePublisher) report(bar *term.ProgressBar, progressInBytes bool) {
	var line uint64
	var progress int64
	for pending := range r.sent {
		line++
		published, err := r.await(pending)
		r.outcomes.add(line, err)
		if err != nil {
			r.stopSending()
		}
		if err == nil || errors.Is(err, clientlib.ErrOutOfOrder) {
			r.print(published, line)
		}
		progress++
		if progressInBytes { // a line, or its line feed
			progress += int64(len(pending.Frame().Payload))
		}
		bar.Set(progress)
		// Also flush a nearly full buffer, because the writer would split an output line.
		if len(r.sent) == 0 || r.out.Available() < r.out.Size()/2 {
			r.checkOutput(flush(r.out))
		}
	}
}

// await returns a line's result, and aborts the publisher if that takes longer than
// --timeout.
func (r *linePublisher) await(pending *clientlib.Pending) (clientlib.Published, error) {
	select {
	case <-pending.Done():
	default:
		r.checkOutput(flush(r.out))
		if r.options.timeout > 0 {
			defer time.AfterFunc(r.options.timeout, func() { r.abort(errAckTimeout) }).Stop()
		}
	}
	return pending.Wait(context.Background()) // an abort gives every line a result
}

func (r *linePublisher) print(published clientlib.Published, line uint64) {
	response := &fanfarev1.PublishResponse{}
	if !r.options.ephemeral {
		response.Position = &fanfarev1.Position{Epoch: published.Position.Epoch, Sequence: published.Position.Sequence}
	}
	r.checkOutput(positionPrinter{r.out, r.options.json}.print(response, line))
}

// checkOutput records an output error, if any, stops sending and drops all further output.
func (r *linePublisher) checkOutput(err error) {
	if err != nil {
		r.outputErr = cmp.Or(r.outputErr, err)
		r.out.Reset(io.Discard)
		r.stopSending()
	}
}

// finish returns an error that states the outcome of each line, unless every line was
// published.
func (r *linePublisher) finish(ctx context.Context, sent sendResult) error {
	o := &r.outcomes
	if sent.reachedEOF && o.firstErr == nil && o.outOfOrder.empty() && r.outputErr == nil {
		return nil
	}
	var causes []string
	if r.outputErr != nil {
		causes = append(causes, r.outputErr.Error())
	}
	if !o.outOfOrder.empty() {
		causes = append(causes, o.outOfOrder.String()+" may be out of order after a retry")
	}
	if o.firstErr != nil {
		outcome := "was not"
		if o.firstUncertain() {
			outcome = "may have been"
		}
		causes = append(causes, fmt.Sprintf("line %d %s %s: %s", o.firstFailed, outcome, o.verb, r.explain(ctx, o.firstErr)))
	}
	if cause := context.Cause(ctx); cause != nil && !errors.Is(o.firstErr, cause) {
		causes = append(causes, r.explain(ctx, cause))
	}
	if sent.err != nil {
		causes = append(causes, fmt.Sprintf("line %d was not sent: %v", sent.count+1, sent.err))
	}
	return errors.New(strings.Join(slices.Concat(causes, o.summary(sent), o.resumeHint(sent)), "; "))
}

// explain describes why a line failed, without repeating its outcome.
func (r *linePublisher) explain(ctx context.Context, err error) string {
	// ErrOutcomeUnknown wraps the error of the last attempt.
	last, isClientError := errors.AsType[*clientlib.Error](err)
	if isClientError {
		if wrapped, ok := errors.AsType[*clientlib.Error](last.Unwrap()); ok {
			last = wrapped
		}
	}
	switch cause := context.Cause(ctx); {
	case errors.Is(err, cause) && isClientError && !errors.Is(last, cause):
		return fmt.Sprintf("%v; last error: %s %s", r.options.explainError(ctx, cause), transportCause(last.Message), formatCode(last.Code, last.Reason))
	case errors.Is(err, cause):
		err = cause
	case isClientError:
		err = last
	}
	return r.options.explainError(ctx, err).Error()
}

// lineOutcomes tracks the outcome of each line.
type lineOutcomes struct {
	// firstFailed is the first line that was not confirmed, and firstErr is its error. The
	// line is reported separately and is in none of the sets below.
	firstFailed uint64
	firstErr    error
	stored      lineSet // lines that were acknowledged
	outOfOrder  lineSet // stored lines that a retry may have reordered
	rejected    lineSet // lines that were definitely not stored
	unknown     lineSet // lines that may have been stored
	// verb is the word that messages use for success: "stored", or "published" for ephemeral frames.
	verb string
}

// add records the result of a line. Lines must be added in ascending order.
func (o *lineOutcomes) add(line uint64, err error) {
	switch {
	case err == nil:
		o.stored.add(line)
	case errors.Is(err, clientlib.ErrOutOfOrder):
		o.stored.add(line)
		o.outOfOrder.add(line)
	case o.firstErr == nil:
		o.firstFailed, o.firstErr = line, err
	case errors.Is(err, clientlib.ErrOutcomeUnknown):
		o.unknown.add(line)
	default:
		o.rejected.add(line)
	}
}

// firstUncertain reports whether the first failed line may have been stored.
func (o *lineOutcomes) firstUncertain() bool {
	return errors.Is(o.firstErr, clientlib.ErrOutcomeUnknown)
}

// summary describes which lines were stored, which were rejected, and which have an
// unknown outcome.
func (o *lineOutcomes) summary(sent sendResult) []string {
	if sent.count == 0 {
		return []string{"nothing was sent"}
	}
	var summary []string
	if !o.rejected.empty() {
		suffix := ""
		if !o.firstUncertain() {
			suffix = " either"
		}
		summary = append(summary, o.rejected.subjectAndVerb()+" not "+o.verb+suffix)
	}
	switch {
	case !o.stored.empty():
		summary = append(summary, o.stored.subjectAndVerb()+" "+o.verb)
	case o.unknown.empty() && !o.firstUncertain():
		summary = append(summary, "no line was "+o.verb)
	default:
		summary = append(summary, "no line is known to be "+o.verb)
	}
	if !o.unknown.empty() {
		summary = append(summary, o.unknown.String()+" may have been "+o.verb)
	}
	if !sent.reachedEOF && sent.err == nil {
		summary = append(summary, fmt.Sprintf("input after line %d was not sent", sent.count))
	}
	return summary
}

// resumeHint suggests how to publish the remaining input. That is safe only if the
// stored lines are a prefix of the input, in order, and no outcome is unknown.
func (o *lineOutcomes) resumeHint(sent sendResult) []string {
	uncertain := !o.unknown.empty() || !o.outOfOrder.empty() || o.firstUncertain()
	stored := o.stored.ranges
	if uncertain || len(stored) != 1 || stored[0].first != 1 {
		return nil
	}
	if sent.reachedEOF && stored[0].last == sent.count {
		return nil
	}
	return []string{fmt.Sprintf("to resume: tail -n +%d FILE | fanfare publish ... (if FILE is not UTF-16)", stored[0].last+1)}
}

// lineSet stores line numbers as ranges. They must be added in ascending order.
type lineSet struct{ ranges []lineRange }

type lineRange struct{ first, last uint64 }

func (s *lineSet) add(line uint64) {
	if n := len(s.ranges); n > 0 && s.ranges[n-1].last+1 == line {
		s.ranges[n-1].last = line
		return
	}
	s.ranges = append(s.ranges, lineRange{line, line})
}

func (s *lineSet) empty() bool { return len(s.ranges) == 0 }

func (s *lineSet) single() bool {
	return len(s.ranges) == 1 && s.ranges[0].first == s.ranges[0].last
}

// String returns text such as "line 2" or "lines 1, 3-5 and 9".
func (s *lineSet) String() string {
	parts := make([]string, len(s.ranges))
	for i, r := range s.ranges {
		parts[i] = fmt.Sprint(r.first)
		if r.last > r.first {
			parts[i] = fmt.Sprintf("%d-%d", r.first, r.last)
		}
	}
	if s.single() {
		return "line " + parts[0]
	}
	text := parts[len(parts)-1]
	if n := len(parts) - 1; n > 0 {
		text = strings.Join(parts[:n], ", ") + " and " + text
	}
	return "lines " + text
}

// subjectAndVerb returns text such as "line 2 was" or "lines 1-3 were".
func (s *lineSet) subjectAndVerb() string {
	if s.single() {
		return s.String() + " was"
	}
	return s.String() + " were"
}
