package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// pty is an 80-column pseudo-terminal that records the bytes written to its device.
type pty struct {
	t      *testing.T
	device *os.File
	output testenv.Logs
	reader sync.WaitGroup
}

func newPTY(t *testing.T) *pty {
	t.Helper()
	fd, err := unix.Open("/dev/ptmx", unix.O_RDWR|unix.O_NOCTTY|unix.O_CLOEXEC, 0)
	require.NoError(t, err)
	require.NoError(t, unix.IoctlSetPointerInt(fd, unix.TIOCSPTLCK, 0))
	number, err := unix.IoctlGetInt(fd, unix.TIOCGPTN)
	require.NoError(t, err)
	p := &pty{t: t}
	p.device, err = os.OpenFile(fmt.Sprintf("/dev/pts/%d", number), os.O_RDWR|unix.O_NOCTTY, 0)
	require.NoError(t, err)
	mode, err := unix.IoctlGetTermios(fd, unix.TCGETS)
	require.NoError(t, err)
	mode.Oflag &^= unix.OPOST // do not translate newlines
	require.NoError(t, unix.IoctlSetTermios(fd, unix.TCSETS, mode))
	require.NoError(t, unix.IoctlSetWinsize(fd, unix.TIOCSWINSZ, &unix.Winsize{Row: 24, Col: 80}))
	p.reader.Go(func() {
		master := os.NewFile(uintptr(fd), "ptmx")
		defer master.Close()
		_, _ = io.Copy(&p.output, master) // fails with EIO once the device is closed
	})
	t.Cleanup(func() { p.close() })
	return p
}

// close closes the terminal and returns everything written to it.
func (p *pty) close() string {
	_ = p.device.Close()
	p.reader.Wait()
	return p.output.String()
}

// finalScreen closes the terminal and returns its output without the erased progress bars.
func (p *pty) finalScreen() string {
	return regexp.MustCompile(`.*\x1b\[2K\r`).ReplaceAllString(p.close(), "")
}

func (p *pty) await(pattern string) {
	p.t.Helper()
	re := regexp.MustCompile(pattern)
	testenv.Eventually(p.t, "terminal shows "+pattern, func() bool { return re.MatchString(p.output.String()) })
}

// runOnTerminal runs a command with stdout and stderr on a terminal and returns the raw output.
func (sh shell) runOnTerminal(line string, args ...string) string {
	terminal := newPTY(sh.t)
	sh.stdout, sh.stderr = terminal.device, terminal.device
	sh.run(line, args...)
	return terminal.close()
}

func TestColor_Selection(t *testing.T) {
	t.Parallel()
	patternByColor := map[bool]string{false: `^fanfare streams: [^\x1b]*$`, true: `^\x1b\[31;1mfanfare streams:\x1b`}
	for _, tc := range []struct {
		env, flags                   string
		colorOnTerminal, colorOnPipe bool
	}{
		{"", "", true, false},
		{"TERM=xterm-256color CLICOLOR_FORCE=1 FORCE_COLOR=1 NO_COLOR=", "", true, false},
		{"NO_COLOR=1", "", false, false},
		{"TERM=dumb", "", false, false},
		{"", "--color never", false, false},
		{"FANFARE_COLOR=never", "", false, false},
		{"FANFARE_COLOR=never NO_COLOR=1 TERM=dumb", "--color always", true, true},
		{"FANFARE_COLOR=always", "", true, true},
		{"FANFARE_COLOR=always", "--color auto", true, false},
	} {
		sh := newShell(t).withServer(deadAddress).withEnv(strings.Fields(tc.env)...)
		for _, line := range []string{" streams", " streams --invalid"} {
			require.Regexp(t, patternByColor[tc.colorOnTerminal], sh.runOnTerminal(tc.flags+line), "%+v", tc)
			require.Regexp(t, patternByColor[tc.colorOnPipe], sh.run(tc.flags+line).stderr, "%+v", tc)
		}
	}
}

func TestTerminal_EscapesUntrustedText(t *testing.T) {
	t.Parallel()
	const hostileText = "\x1b]0;x\x07\u009b\x7f\u202e"
	// Each shell talks to a server that returns hostileText in a different place.
	payloadShell := startServer(t).shell
	payloadShell.withInput(hostileText).mustRun("publish c s")
	streamNameShell := startFake(t, listStreamsHandler(hostileText)).shell
	errorShell := startFake(t, func(*fakeCall) error { return status.Error(codes.FailedPrecondition, hostileText) }).shell
	noticeShell := startFake(t, func(call *fakeCall) error {
		var request fanfarev1.SubscribeRequest
		if call.RecvMsg(&request) == nil && request.GetAfter() == nil {
			return cmp.Or(call.send(subscribedResponse(1, 1)), status.Error(codes.Unavailable, hostileText))
		}
		return status.Error(codes.NotFound, "end of script")
	}).shell
	for line, sh := range map[string]shell{
		"subscribe c s --count 1": payloadShell, "subscribe c s --count 1 --json": payloadShell, "subscribe c s": noticeShell,
		"streams": streamNameShell, "streams --json": streamNameShell, "close c s": errorShell, "publish c s --lines": errorShell,
	} {
		output := sh.withEnv("TERM=dumb").withInput("x\n").runOnTerminal(line)
		require.Contains(t, output, `\u202e`, line)
		require.NotRegexp(t, `[^\n -~]`, output, line)
		r := sh.withInput("x\n").run(line)
		// Redirected data is unchanged, but diagnostics are still escaped.
		require.NotRegexp(t, `[^\n -~]`, r.stderr, line)
		require.True(t, strings.Contains(r.stdout, "\u202e") || strings.Contains(r.stderr, `\u202e`), line)
	}
}

func TestTerminal_ShowsStatusMessages(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	require.Equal(t, "\x1b[2mpublished, not stored\x1b[22m\n", s.runOnTerminal("publish c e --ephemeral"))
	require.Contains(t, s.withInput("a\nb\n").runOnTerminal("publish c e --ephemeral --lines"), "2 lines published, not stored")
	s.mustRun("publish c s")
	require.Regexp(t, `\x1b\[33mgap: .*: `+gapDetails[clientlib.GapEpochChanged], s.runOnTerminal("subscribe c s --count 1 --from 1-1"))

	interactiveJob := s.withStdin(newPTY(t).device).start("publish c s")
	interactiveJob.await("press Ctrl-D")
	interactiveJob.stop().expect(exitFailed)
}

func TestProgress_PublishLines(t *testing.T) {
	t.Parallel()
	const summary = `100 lines published in \S+ \(\d+/s\)\n$`
	input, positions := numberedLines("%099d", 1, 100), numberedLines("7-%d", 1, 100)
	for name, tc := range map[string]struct {
		stdinIsPipe, stdoutIsPipe, interrupt bool
		wantBar, wantScreen, wantStdout      string
	}{
		"stdin is a file":  {wantBar: `60% \[=+>\.+\] \(6\.0/10 kB`, wantScreen: positions + summary},
		"stdin is a pipe":  {stdinIsPipe: true, wantBar: `lines \(60, `, wantScreen: positions + summary},
		"stdout is a pipe": {stdoutIsPipe: true, wantBar: `60%`, wantScreen: summary, wantStdout: positions},
		"interrupted":      {interrupt: true, wantBar: `60%`, wantScreen: `(7-\d+\n)+fanfare publish: line 61 may have been stored: interrupted; lines 1-60 were stored.*\n$`},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pauseCtx, resume := context.WithCancel(t.Context())
			defer resume()
			sh := startFake(t, func(call *fakeCall) error {
				// Receive every line first, so that line 61 has been sent when the bar reaches 60%.
				lines := uint64(call.recvLines(100))
				for line := uint64(1); line <= lines && call.send(storedResponse(line)) == nil; line++ {
					if line == 60 {
						<-pauseCtx.Done()
					}
				}
				call.recvLines(1) // waits for the client to end the call
				return nil
			}).withEnv("NO_COLOR=1").withInput(input)
			terminal := newPTY(t)
			sh.stderr = terminal.device
			if !tc.stdoutIsPipe {
				sh.stdout = terminal.device
			}
			if !tc.stdinIsPipe {
				file, err := os.Open(tempFile(t, input))
				require.NoError(t, err)
				defer file.Close()
				sh.stdin = file
			}
			j := sh.start("publish c s --lines")
			terminal.await(tc.wantBar)
			if tc.interrupt {
				j.interrupt()
			} else {
				resume()
			}
			require.Equal(t, tc.wantStdout, j.wait().stdout)
			require.Regexp(t, "^"+tc.wantScreen, terminal.finalScreen())
		})
	}
}

func TestProgress_Replay(t *testing.T) {
	t.Parallel()
	for count, wantBar := range map[string]string{"0": `50% \[=+>\.+\] \(500/1000, `, "625": `80% \[=+>\.+\] \(500/625, `} {
		sh := startFake(t, func(call *fakeCall) error {
			return cmp.Or(call.send(subscribedResponse(200, 1200), framesResponse(201, 700)), call.hang())
		}).withEnv("NO_COLOR=1")
		terminal := newPTY(t)
		sh.stderr = terminal.device
		j := sh.start("subscribe c s --count", count)
		terminal.await(wantBar)
		require.Equal(t, numberedLines("%d", 201, 700), j.stop().expect(exitOK).stdout)
		require.Equal(t, "subscribed after 7-200; newest position is 7-1200\n", terminal.finalScreen())
	}
}

func TestProgress_Disabled(t *testing.T) {
	t.Parallel()
	terminal := newPTY(t).device
	require.Nil(t, newProgram(nil, nil, nil, terminal).progressBar(terminal))
	require.Nil(t, newProgram([]string{"TERM=dumb"}, nil, nil, terminal).progressBar(io.Discard))
	require.Nil(t, newProgram([]string{"FANFARE_COLOR=always"}, nil, nil, io.Discard).progressBar(io.Discard))
}

func TestSubscribe_ExitsWhenStdoutClosesWhileIdle(t *testing.T) {
	t.Parallel()
	sh := startServer(t).shell
	pipeReader, pipeWriter, err := os.Pipe()
	require.NoError(t, err)
	sockets, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	require.NoError(t, err)
	for reader, writer := range map[*os.File]*os.File{
		pipeReader: pipeWriter,
		os.NewFile(uintptr(sockets[0]), "reader"): os.NewFile(uintptr(sockets[1]), "writer"),
	} {
		defer writer.Close()
		sh.stdout = writer
		interruptedJob, idleJob := sh.start("subscribe c s"), sh.start("subscribe c s")
		interruptedJob.await("caught up")
		interruptedJob.stop().expect(exitOK)
		idleJob.await("caught up")
		require.False(t, idleJob.exited())
		require.NoError(t, reader.Close())
		idleJob.wait().expect(exitOK)
	}
}
