package cli

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/term"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/app"
)

// maxLinesInFlight limits unacknowledged lines. It is large enough to fill the server's
// batches, and bounds how many lines can be stored after a failed one.
const maxLinesInFlight = 512

var (
	errAckTimeout         = errors.New("timed out waiting for acknowledgments")
	errUnexpectedResponse = errors.New("server responded to a line that is not in flight")
)

// linePublisher implements publish --lines. It sends and receives concurrently on one
// PublishPipeline call.
type linePublisher struct {
	call     fanfarev1.FanfareService_PublishPipelineClient
	template *fanfarev1.FrameInput
	// window limits the lines in flight. It holds the size in bytes of each line that is
	// sent but not yet settled. A line is settled once it and all earlier lines have an
	// outcome.
	window chan int64
	// failed is closed to stop sending, after a rejected line or an output error.
	failed   chan struct{}
	outcomes *lineOutcomes
	out      *bufio.Writer
	printer  positionPrinter
	// outputErr is the first error from writing the output.
	outputErr error
	// bar shows progress as settledBytes if progressInBytes is set, and otherwise as the
	// number of settled lines.
	bar             *term.ProgressBar
	progressInBytes bool
	settledBytes    int64
}

// publishLines publishes one frame per input line, taking all fields except the payload
// from template. It prints the positions in input order.
func (p *program) publishLines(ctx context.Context, o *publishOptions, template *fanfarev1.FrameInput) error {
	conn, err := o.dial()
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	call, err := fanfarev1.NewFanfareServiceClient(conn).PublishPipeline(ctx)
	if err != nil {
		return o.explainError(ctx, err)
	}
	bar := p.progressBar(p.stdin)
	// The buffer has room for maxLinesInFlight positions, so a flush never splits an
	// output line.
	out := bufio.NewWriterSize(bar.Wrap(p.stdout), 64<<10)
	publisher := &linePublisher{
		call:     call,
		template: template,
		window:   make(chan int64, maxLinesInFlight),
		failed:   make(chan struct{}),
		outcomes: newLineOutcomes(o.successVerb()),
		out:      out,
		printer:  positionPrinter{out, o.json},
		bar:      bar,
	}
	publisher.progressInBytes = startProgress(bar, p.stdin)
	start := time.Now()
	var sent sendResult
	var sender sync.WaitGroup
	sender.Go(func() {
		sent = publisher.send(ctx, p.stdin)
		cancelAfter(ctx, o.timeout, cancel)
	})
	err = bar.Run(ctx, func() error { return publisher.receive(ctx) })
	timedOut := errors.Is(context.Cause(ctx), errAckTimeout)
	cancel(nil)
	sender.Wait()
	if timedOut {
		err = o.timeoutError()
	}
	err = publisher.finish(ctx, err, sent, o)
	if err == nil && o.ephemeral && !o.json && sent.count > 0 {
		p.confirmEphemeral(pluralize(int(sent.count), "line") + " ")
	}
	if elapsed := time.Since(start); err == nil && bar != nil && elapsed >= term.ProgressDelay {
		fmt.Fprintf(p.stderr, "%s published in %s (%.0f/s)\n", pluralize(int(sent.count), "line"), elapsed.Round(10*time.Millisecond), float64(sent.count)/elapsed.Seconds())
	}
	return err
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

// cancelAfter waits for timeout and then calls cancel with errAckTimeout, unless ctx is
// done first. If timeout is zero, it does nothing.
func cancelAfter(ctx context.Context, timeout time.Duration, cancel context.CancelCauseFunc) {
	if timeout == 0 {
		return
	}
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-timer.C:
		cancel(errAckTimeout)
	case <-ctx.Done():
	}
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

// send sends lines until the input ends, a line fails or the call ends. It reads in a
// separate goroutine because reads cannot be interrupted.
func (r *linePublisher) send(ctx context.Context, input io.Reader) (sent sendResult) {
	reader := bufio.NewReaderSize(input, 64<<10)
	lines := receiveAsync(func() ([]byte, error) { return readLine(reader) }, ctx.Done())
	for {
		line, err := r.nextLine(ctx, lines)
		if err != nil || line == nil {
			if sent.reachedEOF = errors.Is(err, io.EOF); !sent.reachedEOF {
				sent.err = err
			}
			// Ignore the error, because Recv reports any failure of the call.
			_ = r.call.CloseSend()
			return sent
		}
		frame := proto.CloneOf(r.template)
		frame.Payload = line
		if r.call.Send(&fanfarev1.PublishPipelineRequest{RequestId: sent.count + 1, Frame: frame}) != nil {
			return sent // Recv reports the status
		}
		sent.count++
	}
}

// nextLine waits for a line and a free slot in the window. It returns nil if sending
// should stop.
func (r *linePublisher) nextLine(ctx context.Context, lines <-chan readResult[[]byte]) ([]byte, error) {
	var line []byte
	select {
	case next, open := <-lines:
		if !open || next.err != nil {
			return nil, next.err
		}
		line = next.message
	case <-r.failed:
		return nil, nil
	case <-ctx.Done():
		return nil, nil
	}
	select {
	case r.window <- int64(len(line)) + 1: // includes the line feed
		return line, nil
	case <-r.failed:
		return nil, nil
	case <-ctx.Done():
		return nil, nil
	}
}

// readLine returns the next line without its line feed, or io.EOF. An empty line is
// non-nil. The final line feed is optional.
func readLine(r *bufio.Reader) ([]byte, error) {
	line := []byte{}
	for {
		part, err := r.ReadSlice('\n')
		line = append(line, part...)
		switch {
		case err == nil:
			return line[:len(line)-1], nil
		case errors.Is(err, io.EOF) && len(line) > 0:
			return line, nil
		case !errors.Is(err, bufio.ErrBufferFull):
			return nil, err
		case len(line) > app.MaxMessageBytes:
			return nil, fmt.Errorf("line exceeds %d bytes", app.MaxMessageBytes)
		}
	}
}

// receive prints positions until the call ends, and returns io.EOF if it ended normally.
// It continues after an output error, to learn the outcome of the lines in flight.
func (r *linePublisher) receive(ctx context.Context) error {
	responses := receiveAsync(r.call.Recv, ctx.Done())
	stop := sync.OnceFunc(func() { close(r.failed) })
	for {
		response, err := receiveWithFlush(responses, r.out)
		if output := (*outputError)(nil); errors.As(err, &output) {
			r.discardOutput(err)
			stop()
			continue
		}
		if err != nil {
			return err
		}
		settled, err := r.outcomes.add(response)
		if err != nil {
			return err
		}
		if response.GetError() != nil {
			stop()
		}
		if !r.releaseSlots(len(settled)) {
			return errUnexpectedResponse
		}
		if err := r.print(settled); err != nil {
			r.discardOutput(err)
			stop()
		}
	}
}

// discardOutput records an output error and drops all further output.
func (r *linePublisher) discardOutput(err error) {
	r.outputErr = cmp.Or(r.outputErr, err)
	r.out.Reset(io.Discard)
}

// releaseSlots frees the window slots of settled lines. It returns false if it is asked to
// free more slots than are in use.
func (r *linePublisher) releaseSlots(lines int) bool {
	for range lines {
		select {
		case size := <-r.window:
			r.settledBytes += size
		default:
			return false
		}
	}
	if r.progressInBytes {
		r.bar.Set(r.settledBytes)
	} else {
		r.bar.Set(int64(r.outcomes.next - 1))
	}
	return true
}

// print prints the positions of the successful lines.
func (r *linePublisher) print(settled []*fanfarev1.PublishPipelineResponse) error {
	for _, response := range settled {
		if response.GetError() != nil {
			continue
		}
		if err := r.printer.print(response.GetPublished(), response.GetRequestId()); err != nil {
			return err
		}
	}
	return nil
}

// finish prints the positions that were held back because an earlier line got no
// response. Unless every line was published, it returns an error that states the outcome
// of each line.
func (r *linePublisher) finish(ctx context.Context, callErr error, sent sendResult, o *publishOptions) error {
	// A draining server responds to every request that it accepted, so lines without a
	// response were not stored. The same is true if the server does not implement the RPC.
	// After any other failure, the outcome of those lines is unknown.
	assumeRejected := errorReason(status.Convert(callErr)) == clientlib.ReasonDraining || status.Code(callErr) == codes.Unimplemented
	rest := r.outcomes.settleRemaining(sent.count, assumeRejected)
	if err := cmp.Or(r.print(rest), flush(r.out)); err != nil {
		r.discardOutput(err)
	}
	var causes []string
	if r.outputErr != nil {
		causes = append(causes, r.outputErr.Error())
	}
	if first := r.outcomes.firstFailure; first != nil {
		causes = append(causes, first.text())
	}
	if !errors.Is(callErr, io.EOF) {
		causes = append(causes, o.explainError(ctx, callErr).Error())
	} else if len(causes) == 0 && (!r.outcomes.unanswered.empty() || !sent.reachedEOF && sent.err == nil) {
		causes = append(causes, fmt.Sprintf("server at %s ended the call early", o.server))
	}
	if sent.err != nil {
		causes = append(causes, fmt.Sprintf("line %d was not sent: %v", sent.count+1, sent.err))
	}
	if len(causes) == 0 {
		return nil
	}
	return errors.New(strings.Join(slices.Concat(causes, r.outcomes.summary(sent), r.outcomes.resumeHint(sent)), "; "))
}

// lineOutcomes tracks the outcome of each line. Responses arrive in any order. A line is
// settled once it and all earlier lines have an outcome, so that positions can be
// printed in input order.
type lineOutcomes struct {
	// next is the number of the first unsettled line.
	next uint64
	// pending holds the responses that arrived before the response to an earlier line. It
	// has at most maxLinesInFlight entries.
	pending map[uint64]*fanfarev1.PublishPipelineResponse
	// firstFailure is the first line whose response was an error. It is reported
	// separately and is in none of the sets below.
	firstFailure *failedLine
	stored       lineSet // lines that were acknowledged
	rejected     lineSet // lines that were definitely not stored
	unknown      lineSet // lines that may have been stored
	unanswered   lineSet // rejected or unknown lines that got no response
	// verb is the word that messages use for success: "stored", or "published" for ephemeral frames.
	verb string
}

func newLineOutcomes(verb string) *lineOutcomes {
	return &lineOutcomes{verb: verb, next: 1, pending: map[uint64]*fanfarev1.PublishPipelineResponse{}}
}

// add records a response and returns the responses that it settles, in line order. It
// fails if the response is a duplicate or its line number is outside the window.
func (o *lineOutcomes) add(response *fanfarev1.PublishPipelineResponse) (settled []*fanfarev1.PublishPipelineResponse, err error) {
	line := response.GetRequestId()
	if line < o.next || line-o.next >= maxLinesInFlight || o.pending[line] != nil {
		return nil, errUnexpectedResponse
	}
	o.pending[line] = response
	for o.pending[o.next] != nil {
		settled = append(settled, o.settle(o.next))
		o.next++
	}
	return settled, nil
}

func (o *lineOutcomes) settle(line uint64) *fanfarev1.PublishPipelineResponse {
	response := o.pending[line]
	delete(o.pending, line)
	lineErr := response.GetError()
	if lineErr == nil {
		o.stored.add(line)
		return response
	}
	f := &failedLine{line, lineErr, o.verb}
	switch {
	case o.firstFailure == nil:
		o.firstFailure = f // reported separately, with its error
	case f.uncertain():
		o.unknown.add(line)
	default:
		o.rejected.add(line)
	}
	return response
}

// settleRemaining settles all lines up to lastLine after the call has ended, and returns
// their responses. A line without a response counts as rejected if assumeRejected is
// true, and as unknown otherwise.
func (o *lineOutcomes) settleRemaining(lastLine uint64, assumeRejected bool) (settled []*fanfarev1.PublishPipelineResponse) {
	for ; o.next <= lastLine; o.next++ {
		if o.pending[o.next] != nil {
			settled = append(settled, o.settle(o.next))
			continue
		}
		o.unanswered.add(o.next)
		if assumeRejected {
			o.rejected.add(o.next)
		} else {
			o.unknown.add(o.next)
		}
	}
	return settled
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
		if o.firstFailure != nil && !o.firstFailure.uncertain() {
			suffix = " either"
		}
		summary = append(summary, o.rejected.subjectAndVerb()+" not "+o.verb+suffix)
	}
	switch {
	case !o.stored.empty():
		summary = append(summary, o.stored.subjectAndVerb()+" "+o.verb)
	case o.unknown.empty() && (o.firstFailure == nil || !o.firstFailure.uncertain()):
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
// stored lines are a prefix of the input and no outcome is unknown.
func (o *lineOutcomes) resumeHint(sent sendResult) []string {
	uncertain := !o.unknown.empty() || o.firstFailure != nil && o.firstFailure.uncertain()
	stored := o.stored.ranges
	if uncertain || len(stored) != 1 || stored[0].first != 1 || sent.reachedEOF && stored[0].last == sent.count {
		return nil
	}
	return []string{fmt.Sprintf("to resume: tail -n +%d FILE | fanfare publish ...", stored[0].last+1)}
}

// failedLine is a line whose response was an error.
type failedLine struct {
	line uint64
	err  *fanfarev1.Error
	verb string
}

// uncertain reports whether the line may have been stored despite the error.
func (f *failedLine) uncertain() bool {
	code := codes.Code(f.err.GetCode())
	return code == codes.Unknown || code == codes.Internal
}

func (f *failedLine) text() string {
	reason := ""
	if r := f.err.GetReason(); r != fanfarev1.ErrorReason_ERROR_REASON_UNSPECIFIED {
		reason = clientlib.ReasonName(r)
	}
	outcome := "was not "
	if f.uncertain() {
		outcome = "may have been "
	}
	outcome += f.verb
	return fmt.Sprintf("line %d %s: %s %s", f.line, outcome, f.err.GetMessage(), formatCode(codes.Code(f.err.GetCode()), reason))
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
		if parts[i] = fmt.Sprint(r.first); r.last > r.first {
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
