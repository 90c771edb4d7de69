package cli

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"math"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/app"
)

func TestPublishLines_RoundTrip(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	require.Empty(t, s.mustRun("publish c s --lines"))
	const count = maxLinesInFlight + 100
	input := "\na\r\n\x00\xff\n" + strings.Repeat("x", 1<<20) + "\n" + numberedLines("%d", 5, count)
	positions := s.withInput(strings.TrimSuffix(input, "\n")).mustRun("publish c s --lines")
	epoch, _, _ := strings.Cut(positions, "-")
	require.Equal(t, numberedLines(epoch+"-%d", 1, count), positions)
	require.Equal(t, input, s.mustRun("subscribe c s --count", strconv.Itoa(count)))
}

func TestPublishLines_StopsWhileInputIsOpen(t *testing.T) {
	t.Parallel()
	s := startServer(t, "--max-frame-bytes", "10")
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
			fmt.Fprintln(writer, "more than ten bytes")
		}
		publisher.wait().expect(exitFailed, cause, "lines 1-3 were stored; input after line", "tail -n +4")
	}
}

func storedResponse(line uint64) *fanfarev1.PublishPipelineResponse {
	return &fanfarev1.PublishPipelineResponse{RequestId: line, Outcome: &fanfarev1.PublishPipelineResponse_Published{
		Published: &fanfarev1.PublishResponse{Position: positionAt(line)},
	}}
}

func failedResponse(line uint64, code codes.Code) *fanfarev1.PublishPipelineResponse {
	return &fanfarev1.PublishPipelineResponse{RequestId: line, Outcome: &fanfarev1.PublishPipelineResponse_Error{
		Error: &fanfarev1.Error{Code: int32(code), Message: "failure"},
	}}
}

func rejectedResponse(line uint64) proto.Message       { return failedResponse(line, codes.Unavailable) }
func unknownOutcomeResponse(line uint64) proto.Message { return failedResponse(line, codes.Unknown) }

// recvLines receives up to limit requests and returns how many it received.
func (c *fakeCall) recvLines(limit int) (n int) {
	for n < limit && c.RecvMsg(new(fanfarev1.PublishPipelineRequest)) == nil {
		n++
	}
	return n
}

func TestPublishLines_ReportsEveryOutcome(t *testing.T) {
	t.Parallel()
	drainingStatus, err := status.New(codes.Unavailable, "draining").WithDetails(&errdetails.ErrorInfo{Reason: clientlib.ReasonDraining})
	require.NoError(t, err)
	type responses = []proto.Message
	for name, tc := range map[string]struct {
		flags         string
		responses     responses             // the server's responses to the four input lines
		end           func(*fakeCall) error // how the server ends the call; nil means OK
		wantPositions string                // on standard output
		wantError     string
	}{
		"responses out of order": {responses: responses{storedResponse(3), storedResponse(2), storedResponse(4), storedResponse(1)}, wantPositions: "7-1 7-2 7-3 7-4"},
		"one rejected": {
			responses: responses{storedResponse(1), rejectedResponse(2), storedResponse(3), storedResponse(4)}, wantPositions: "7-1 7-3 7-4",
			wantError: "line 2 was not stored: failure (Unavailable); lines 1 and 3-4 were stored",
		},
		"last two rejected": {
			responses: responses{storedResponse(1), storedResponse(2), rejectedResponse(3), rejectedResponse(4)}, wantPositions: "7-1 7-2",
			wantError: "line 3 was not stored: failure (Unavailable); line 4 was not stored either; lines 1-2 were stored; to resume: tail -n +3 FILE | fanfare publish ...",
		},
		"all rejected, ephemeral": {
			flags: "--ephemeral", responses: responses{rejectedResponse(1), rejectedResponse(2), rejectedResponse(3), rejectedResponse(4)},
			wantError: "line 1 was not published: failure (Unavailable); lines 2-4 were not published either; no line was published",
		},
		"earliest failed line has an unknown outcome": {
			responses: responses{rejectedResponse(4), rejectedResponse(3), unknownOutcomeResponse(2), storedResponse(1)}, wantPositions: "7-1",
			wantError: "line 2 may have been stored: failure (Unknown); lines 3-4 were not stored; line 1 was stored",
		},
		"several lines have unknown outcomes": {
			responses: responses{storedResponse(1), unknownOutcomeResponse(2), storedResponse(3), unknownOutcomeResponse(4)}, wantPositions: "7-1 7-3",
			wantError: "line 2 may have been stored: failure (Unknown); lines 1 and 3 were stored; line 4 may have been stored",
		},
		"disconnect": {
			responses: responses{storedResponse(1), rejectedResponse(2), storedResponse(4)}, end: (*fakeCall).disconnect, wantPositions: "7-1 7-4",
			wantError: "line 2 was not stored: failure (Unavailable); connection to ADDRESS lost; lines 1 and 4 were stored; line 3 may have been stored",
		},
		"disconnect before any response": {
			end:       (*fakeCall).disconnect,
			wantError: "connection to ADDRESS lost; no line is known to be stored; lines 1-4 may have been stored",
		},
		"server drains": {
			responses: responses{storedResponse(1), storedResponse(2)}, end: func(*fakeCall) error { return drainingStatus.Err() }, wantPositions: "7-1 7-2",
			wantError: "draining (Unavailable, DRAINING); lines 3-4 were not stored; lines 1-2 were stored; to resume: tail -n +3 FILE | fanfare publish ...",
		},
		"call ends early": {
			responses: responses{storedResponse(1)}, wantPositions: "7-1",
			wantError: "server at ADDRESS ended the call early; line 1 was stored; lines 2-4 may have been stored",
		},
		"response to an unsent line": {
			responses: responses{storedResponse(1), storedResponse(2), storedResponse(3), storedResponse(4), unknownOutcomeResponse(5)}, wantPositions: "7-1 7-2 7-3 7-4",
			wantError: "line 5 may have been stored: failure (Unknown); server responded to a line that is not in flight; lines 1-4 were stored",
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := startFake(t, func(call *fakeCall) error {
				assert.Equal(t, 4, call.recvLines(math.MaxInt))
				if err := call.send(tc.responses...); err != nil || tc.end == nil {
					return err
				}
				return tc.end(call)
			})
			r := s.withInput("a\nb\nc\nd\n").run("publish c s --lines " + tc.flags)
			require.Equal(t, tc.wantPositions, oneLine(r.stdout))
			if tc.wantError == "" {
				require.Empty(t, r.expect(exitOK).stderr)
			} else {
				r.expect(exitFailed, "fanfare publish: "+strings.ReplaceAll(tc.wantError, "ADDRESS", s.address)+"\n")
			}
		})
	}
}

func TestPublishLines_StopsSendingAfterFailure(t *testing.T) {
	t.Parallel()
	linesReceived := make(chan int, 1)
	s := startFake(t, func(call *fakeCall) error {
		n := call.recvLines(3)
		assert.NoError(t, call.send(storedResponse(3), rejectedResponse(2))) // line 1 never gets a response
		linesReceived <- n + call.recvLines(math.MaxInt)
		return call.hang()
	})
	r := s.withInput(strings.Repeat("x\n", 10*maxLinesInFlight)).run("publish c s --lines --json --timeout 50ms")
	r.expect(exitFailed, "line 2 was not stored", "timed out waiting for a response", "line 3 was stored", "may have been stored; input after line")
	require.Equal(t, `{"type":"published","position":"7-3","duplicate":false,"line":3}`+"\n", r.stdout)
	require.LessOrEqual(t, <-linesReceived, maxLinesInFlight)
}

func TestLineOutcomes_BoundsPendingResponses(t *testing.T) {
	t.Parallel()
	o := newLineOutcomes("stored")
	for line := uint64(2); line <= maxLinesInFlight; line++ {
		readyResponses, err := o.add(storedResponse(line))
		require.NoError(t, err)
		require.Empty(t, readyResponses)
	}
	_, err := o.add(storedResponse(maxLinesInFlight + 1))
	require.ErrorIs(t, err, errUnexpectedResponse)
	readyResponses, err := o.add(storedResponse(1))
	require.NoError(t, err)
	require.Len(t, readyResponses, maxLinesInFlight)
	require.Empty(t, o.pending)
	_, err = o.add(storedResponse(1))
	require.ErrorIs(t, err, errUnexpectedResponse)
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
			require.Equal(t, bytes.TrimSuffix(want, []byte("\n")), line)
		}
		_, err := readLine(r)
		require.ErrorIs(t, err, io.EOF)
	})
}
