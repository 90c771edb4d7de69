package cli

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"math"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/app"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestPublishLines_RoundTrip(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	require.Empty(t, s.mustRun("publish c s --lines"))
	const count = maxLinesInFlight + 100
	input := "\na\rb\n\x00\xff\n" + strings.Repeat("x", 1<<20) + "\n" + numberedLines("%d", 5, count)
	positions := s.withInput(strings.TrimSuffix(input, "\n")).mustRun("publish c s --lines")
	epoch, _, _ := strings.Cut(positions, "-")
	require.Equal(t, numberedLines(epoch+"-%d", 1, count), positions)
	require.Equal(t, input, s.mustRun("subscribe c s --count", strconv.Itoa(count)))
}

func TestPublishLines_StopsWhileInputIsOpen(t *testing.T) {
	t.Parallel()
	s := startServer(t, "--max-frame-bytes", "4096")
	for _, cause := range []string{"INVALID_FIELD", "interrupted"} {
		stdin, writer := io.Pipe()
		defer writer.Close()
		publisher := s.withStdin(stdin).start("publish --lines c", cause)
		for n := 1; n <= 3; n++ {
			fmt.Fprintln(writer, n)
			publisher.await(fmt.Sprintf(`-%d\n`, n))
		}
		if cause == "interrupted" {
			publisher.interrupt()
		} else {
			fmt.Fprintln(writer, strings.Repeat("x", 4097))
		}
		publisher.wait().expect(exitFailed, cause, "lines 1-3 were stored; input after line", "tail -n +4")
	}
}

func TestPublishLines_DoesNotSealAfterRejectedLine(t *testing.T) {
	t.Parallel()
	s := startServer(t, "--max-frame-bytes", "4096")
	s.withInput("1\n"+strings.Repeat("x", 4097)+"\n3\n").run("publish c s --lines --seal").expect(exitFailed, "--seal skipped: line 2 was not stored")
	s.mustRun("publish c s --data open")
}

func storedResponse(line uint64) *fanfarev1.PublishPipelineResponse {
	return &fanfarev1.PublishPipelineResponse{RequestId: line, Outcome: &fanfarev1.PublishPipelineResponse_Published{
		Published: &fanfarev1.PublishResponse{Position: positionAt(line)},
	}}
}

func failedResponse(line uint64, code codes.Code, reason fanfarev1.ErrorReason) proto.Message {
	return &fanfarev1.PublishPipelineResponse{RequestId: line, Outcome: &fanfarev1.PublishPipelineResponse_Error{
		Error: &fanfarev1.Error{Code: int32(code), Reason: reason, Message: "failure"},
	}}
}

func rejectedResponse(line uint64) proto.Message {
	return failedResponse(line, codes.InvalidArgument, 0)
}

func unknownOutcomeResponse(line uint64) proto.Message {
	return failedResponse(line, codes.Unknown, fanfarev1.ErrorReason_ERROR_REASON_OUTCOME_UNKNOWN)
}

// recvLines receives messages until they have carried at least limit lines, and returns the number of lines.
func (c *fakeCall) recvLines(limit int) (n int) {
	var request fanfarev1.PublishPipelineRequest
	for n < limit && c.RecvMsg(&request) == nil {
		n += 1 + len(request.GetMoreFrames())
	}
	return n
}

func TestPublishLines_ReportsEveryOutcome(t *testing.T) {
	t.Parallel()
	type responses = []proto.Message
	for name, tc := range map[string]struct {
		flags         string
		responses     responses             // the server's responses to the four input lines
		end           func(*fakeCall) error // how the server ends the call; nil means OK, once the client is done
		wantPositions string                // on standard output
		wantError     string
	}{
		"responses out of order": {responses: responses{storedResponse(3), storedResponse(2), storedResponse(4), storedResponse(1)}, wantPositions: "7-1 7-2 7-3 7-4"},
		"one rejected": {
			responses: responses{storedResponse(1), rejectedResponse(2), storedResponse(3), storedResponse(4)}, wantPositions: "7-1 7-3 7-4",
			wantError: "line 2 was not stored: failure (InvalidArgument); lines 1 and 3-4 were stored",
		},
		"last two rejected": {
			responses: responses{storedResponse(1), storedResponse(2), rejectedResponse(3), rejectedResponse(4)}, wantPositions: "7-1 7-2",
			wantError: "line 3 was not stored: failure (InvalidArgument); line 4 was not stored either; lines 1-2 were stored; to resume: tail -n +3 FILE | fanfare publish ... (if FILE is not UTF-16)",
		},
		"all rejected, ephemeral": {
			flags: "--ephemeral", responses: responses{rejectedResponse(1), rejectedResponse(2), rejectedResponse(3), rejectedResponse(4)},
			wantError: "line 1 was not published: failure (InvalidArgument); lines 2-4 were not published either; no line was published",
		},
		// Ephemeral lines have no idempotency key, so an unknown outcome is final.
		"earliest failed line has an unknown outcome": {
			flags: "--ephemeral", responses: responses{rejectedResponse(4), rejectedResponse(3), unknownOutcomeResponse(2), storedResponse(1)},
			wantError: "line 2 may have been published: failure (Unknown, OUTCOME_UNKNOWN); lines 3-4 were not published; line 1 was published",
		},
		"several lines have unknown outcomes": {
			flags: "--ephemeral", responses: responses{storedResponse(1), unknownOutcomeResponse(2), storedResponse(3), unknownOutcomeResponse(4)},
			wantError: "line 2 may have been published: failure (Unknown, OUTCOME_UNKNOWN); lines 1 and 3 were published; line 4 may have been published",
		},
		"disconnect": {
			flags: "--ephemeral", responses: responses{storedResponse(1), storedResponse(4)}, end: (*fakeCall).disconnect,
			wantError: "line 2 may have been published: connection to ADDRESS lost; lines 1 and 4 were published; line 3 may have been published",
		},
		"disconnect before any response": {
			flags: "--ephemeral", end: (*fakeCall).disconnect,
			wantError: "line 1 may have been published: connection to ADDRESS lost; no line is known to be published; lines 2-4 may have been published",
		},
		"call is not implemented": {
			end:       func(*fakeCall) error { return status.Error(codes.Unimplemented, "failure") },
			wantError: "line 1 was not stored: server at ADDRESS does not support this request: failure; lines 2-4 were not stored either; no line was stored",
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := startFake(t, func(call *fakeCall) error {
				assert.Equal(t, 4, call.recvLines(4))
				assert.NoError(t, call.send(tc.responses...))
				if tc.end != nil {
					return tc.end(call)
				}
				assert.Zero(t, call.recvLines(math.MaxInt))
				return nil
			})
			r := s.withInput("a\nb\nc\nd\n").run("publish c s --lines " + tc.flags)
			require.Equal(t, tc.wantPositions, oneLine(r.stdout))
			if tc.wantError == "" {
				require.Empty(t, r.expect(exitOK).stderr)
			} else {
				// A failure can stop the command after it has sent line 4 but before it has read
				// EOF. The server cannot tell when EOF has been read, so it cannot wait for that.
				r.stderr = strings.Replace(r.stderr, "; input after line 4 was not sent", "", 1)
				r.expect(exitFailed, "fanfare publish: "+strings.ReplaceAll(tc.wantError, "ADDRESS", s.address)+"\n")
			}
		})
	}
}

func TestPublishLines_ReportsReordering(t *testing.T) {
	t.Parallel()
	s := startFake(t, func(call *fakeCall) error {
		assert.Equal(t, 2, call.recvLines(2))
		assert.NoError(t, call.send(unknownOutcomeResponse(1), unknownOutcomeResponse(2)))
		assert.Equal(t, 2, call.recvLines(2))
		first, second := storedResponse(1), storedResponse(2)
		first.Outcome, second.Outcome = second.Outcome, first.Outcome
		second.GetPublished().Duplicate = true
		assert.NoError(t, call.send(first, second))
		assert.Zero(t, call.recvLines(math.MaxInt))
		return nil
	})
	r := s.withInput("a\nb\n").run("publish c s --lines --seal")
	r.expect(exitFailed, "--seal skipped: line 2 may be out of order after a retry; lines 1-2 were stored")
	require.Equal(t, "7-2 7-1", oneLine(r.stdout))
}

func TestLineOutcomes_ReportsUnsentInputOnlyBeforeEOF(t *testing.T) {
	t.Parallel()
	o := lineOutcomes{verb: "stored"}
	o.add(1, nil)
	require.Equal(t, []string{"line 1 was stored"}, o.summary(sendResult{count: 1, reachedEOF: true}))
	require.Equal(t, []string{"line 1 was stored", "input after line 1 was not sent"}, o.summary(sendResult{count: 1}))
}

func TestPublishLines_BoundsLinesAfterUnconfirmedLine(t *testing.T) {
	t.Parallel()
	s := startFake(t, func(call *fakeCall) error {
		n := call.recvLines(3)
		assert.NoError(t, call.send(storedResponse(3), rejectedResponse(2))) // line 1 never gets a response
		call.recvLines(maxLinesInFlight - n)
		return status.Error(codes.FailedPrecondition, "failure")
	})
	r := s.withInput(strings.Repeat("x\n", 10*maxLinesInFlight)).run("publish c s --lines --json")
	r.expect(exitFailed, "fanfare publish: line 1 may have been stored: failure (FailedPrecondition); line 2 was not stored; line 3 was stored; "+
		"lines 4-512 may have been stored; input after line 512 was not sent\n")
	require.Equal(t, `{"type":"published","position":"7-3","duplicate":false,"line":3}`+"\n", r.stdout)
}

func TestPublishLines_SurvivesServerRestart(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "db")
	flags := []string{"--store", "sqlite:" + file, "--grpc", socketAddress(t)}
	s := startServer(t, flags...)
	stdin, writer := io.Pipe()
	defer writer.Close()
	publisher := s.withStdin(stdin).start("publish c s --lines")
	fmt.Fprintln(writer, "a")
	publisher.await(`-1\n`)
	s.stop().expect(exitOK)
	fmt.Fprintln(writer, "b")
	s = startServer(t, flags...)
	require.NoError(t, writer.Close())
	publisher.wait().expect(exitOK)
	require.Equal(t, "a\nb\n", s.mustRun("subscribe c s --count 2"))
}

func TestPublishLines_TimeoutReportsLastError(t *testing.T) {
	t.Parallel()
	s := startFake(t, func(*fakeCall) error { return status.Error(codes.Unavailable, "no healthy upstream") })
	// On a busy machine, the timeout can expire before the first attempt fails.
	testenv.Eventually(t, "the error names the reason for the retries", func() bool {
		r := s.withInput("a\n").run("publish c s --lines --timeout 200ms").expectError(exitFailed, "line 1 ", "timed out")
		return strings.Contains(r.stderr, "; last error: no healthy upstream (Unavailable);")
	})
}

func TestReadLine_TooLong(t *testing.T) {
	t.Parallel()
	_, err := readLine(bufio.NewReaderSize(bytes.NewReader(make([]byte, app.MaxMessageBytes+1)), app.MaxMessageBytes+1))
	require.ErrorContains(t, err, "line exceeds")
}

func FuzzReadLine(f *testing.F) {
	long := strings.Repeat("x", 100)
	for _, seed := range []string{"", "\n", "\n\n", "a", "a\n", "a\r\n\nb\r", "\x00\xff\n", long + "\n" + long} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, input []byte) {
		r := bufio.NewReaderSize(bytes.NewReader(input), 16)
		for want := range bytes.Lines(input) {
			line, err := readLine(r)
			require.NoError(t, err)
			_, want, _ = bufio.ScanLines(want, true)
			require.Equal(t, bytes.TrimPrefix(want, []byte("\ufeff")), line)
		}
		_, err := readLine(r)
		require.ErrorIs(t, err, io.EOF)
	})
}
