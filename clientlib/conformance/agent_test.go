//go:build e2e

package conformance_test

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os/exec"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// startTimeout is long because an agent may first have to install its dependencies.
const startTimeout = 5 * time.Minute

// maxLineBytes is large enough for an event with a 1 MiB payload in base64.
const maxLineBytes = 4 << 20

// message is a JSON command sent to an agent, or a JSON event received from an agent.
type message map[string]any

func (m message) text(field string) string {
	text, _ := m[field].(string)
	return text
}

// agent is a child process that drives the client under test. It exchanges commands and
// events as JSON lines.
type agent struct {
	t        *testing.T
	command  *exec.Cmd
	stdin    io.WriteCloser
	stderr   testenv.Logs
	features []string

	mu      sync.Mutex           // guards the fields below
	events  map[string][]message // unread events by ID
	err     error                // set when the agent's output ends
	changed chan struct{}        // closed and replaced when an event arrives or err is set
}

// startAgent starts an agent and connects it to the server addresses in targets. If session
// is true, the client subscribes through the Session RPC. The agent gets one token for each
// entry in tokenLifetimes.
func startAgent(t *testing.T, command []string, targets []string, session bool, tokenLifetimes []duration) *agent {
	t.Helper()
	a := launchAgent(t, command, message{"op": "connect", "targets": targets, "session": session, "tokens": len(tokenLifetimes) > 0})
	if len(tokenLifetimes) > 0 {
		tokens := make([]string, len(tokenLifetimes))
		for i, lifetime := range tokenLifetimes {
			tokens[i] = signToken(t, "", time.Duration(lifetime))
		}
		a.send(message{"op": "tokens", "tokens": tokens})
	}
	return a
}

// launchAgent starts an agent and waits for its response to a connect command.
func launchAgent(t *testing.T, command []string, connect message) *agent {
	t.Helper()
	a := &agent{t: t, command: exec.Command(command[0], command[1:]...), events: make(map[string][]message), changed: make(chan struct{})}
	a.command.Stderr = &a.stderr
	stdin, err := a.command.StdinPipe()
	require.NoError(t, err)
	a.stdin = stdin
	stdout, err := a.command.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, a.command.Start())
	outputDone := make(chan struct{})
	go func() {
		defer close(outputDone)
		a.setError(a.readEvents(stdout))
	}()
	t.Cleanup(func() {
		a.quit(outputDone)
		if t.Failed() {
			t.Logf("agent ended with %s; stderr:\n%s", a.command.ProcessState, &a.stderr)
		}
	})
	a.send(connect)
	response := a.nextWithin(startTimeout, "")
	require.Equal(t, "connected", response.text("event"), response)
	features, _ := response["features"].([]any)
	for _, f := range features {
		a.features = append(a.features, fmt.Sprint(f))
	}
	return a
}

func (a *agent) supports(feature string) bool { return slices.Contains(a.features, feature) }

func (a *agent) readEvents(stdout io.Reader) error {
	lines := bufio.NewScanner(stdout)
	lines.Buffer(nil, maxLineBytes)
	for lines.Scan() {
		var m message
		if err := json.Unmarshal(lines.Bytes(), &m); err != nil {
			return fmt.Errorf("invalid JSON from agent: %w: %.200q", err, lines.Text())
		}
		a.mu.Lock()
		a.events[m.text("id")] = append(a.events[m.text("id")], m)
		a.notifyLocked()
		a.mu.Unlock()
	}
	if err := lines.Err(); err != nil {
		return err
	}
	return io.EOF
}

func (a *agent) setError(err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.err = err
	a.notifyLocked()
}

func (a *agent) notifyLocked() {
	close(a.changed)
	a.changed = make(chan struct{})
}

func (a *agent) send(m message) {
	a.t.Helper()
	require.NoError(a.t, a.trySend(m), "send %.200s", fmt.Sprint(m))
}

// trySend is like send, but may be called from any goroutine.
func (a *agent) trySend(m message) error {
	line, err := json.Marshal(m)
	if err == nil {
		_, err = a.stdin.Write(append(line, '\n'))
	}
	return err
}

// next waits for the next event with the given ID.
func (a *agent) next(id string) message {
	a.t.Helper()
	return a.nextWithin(testenv.Timeout, id)
}

func (a *agent) nextWithin(limit time.Duration, id string) message {
	a.t.Helper()
	ctx, cancel := context.WithTimeoutCause(context.Background(), limit, fmt.Errorf("timed out after %v", limit))
	defer cancel()
	m, err := a.await(ctx, id)
	require.NoError(a.t, err, "no event for %q", id)
	return m
}

// await is like next, but may be called from any goroutine.
func (a *agent) await(ctx context.Context, id string) (message, error) {
	for {
		m, changed, err := a.pop(id)
		switch {
		case m != nil:
			return m, nil
		case err != nil:
			return nil, fmt.Errorf("agent exited: %w", err)
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

func (a *agent) pop(id string) (m message, changed <-chan struct{}, err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if unread := a.events[id]; len(unread) > 0 {
		a.events[id] = unread[1:]
		return unread[0], nil, nil
	}
	return nil, a.changed, a.err
}

// quit tells the agent to exit and checks that it exits cleanly.
func (a *agent) quit(outputDone <-chan struct{}) {
	_, _ = io.WriteString(a.stdin, `{"op":"quit"}`+"\n")
	_ = a.stdin.Close()
	select {
	case <-outputDone:
	case <-time.After(testenv.Timeout):
		a.t.Errorf("agent still running %v after quit", testenv.Timeout)
		_ = a.command.Process.Kill()
		<-outputDone
	}
	if err := a.command.Wait(); err != nil && !a.t.Failed() {
		a.t.Errorf("agent failed: %v", err)
	}
}
