package bench

import (
	"bufio"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/bench/load"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/app"
)

// Server is a server under test, either external or started by the benchmark.
type Server struct {
	// Address is host:port or unix:///PATH.
	Address string
	// PID is 0 if the process is unknown.
	PID int

	credentials credentials.PerRPCCredentials
	tls         credentials.TransportCredentials
	// process and start are nil for an external server.
	process *process
	start   func(context.Context) (*process, error)
}

// EnsureServer returns the external server if one is configured. Otherwise it starts a
// server with a temporary store, and stops that server when the benchmark case ends.
func (r *Run) EnsureServer(ctx context.Context) (*Server, error) {
	if r.External() {
		return &Server{Address: r.Server, PID: r.PID, credentials: r.Credentials, tls: r.TLS}, nil
	}
	env, err := r.serverEnv(ctx)
	if err != nil {
		return nil, err
	}
	args := []string{"serve", "--grpc", "127.0.0.1:0", "--http", "off", "--drain-delay", "0s", "--log-level", "warn"}
	return r.startServer(ctx, func(ctx context.Context) (*process, error) { return startProcess(ctx, r.Executable, env, args...) })
}

// serverEnv prepares a temporary store and returns the environment for the server
// process. The database URL is passed in the environment because a command line would
// expose the password. Inherited FANFARE_ variables are removed so that they cannot
// affect results.
func (r *Run) serverEnv(ctx context.Context) ([]string, error) {
	var env []string
	for _, entry := range os.Environ() {
		if !strings.HasPrefix(entry, "FANFARE_") {
			env = append(env, entry)
		}
	}
	if r.Database != "" {
		return append(env, "FANFARE_STORE="+r.Database, "FANFARE_SCHEMA="+Schema), r.clearSchema(ctx)
	}
	dir, err := os.MkdirTemp("", "fanfare-bench-")
	if err != nil {
		return nil, err
	}
	r.Cleanup(func(context.Context) error { return os.RemoveAll(dir) })
	return append(env, "FANFARE_STORE=sqlite:"+filepath.Join(dir, "fanfare.db")), nil
}

// Schema is the PostgreSQL schema used by servers that the benchmark starts.
const Schema = "fanfare_bench"

// clearSchema drops Schema immediately, and a second time when the benchmark case ends.
// This package runs no SQL itself, so it calls the reference binary (cmd/benchref) to do
// so. Without that binary, clearSchema only tells the user to drop the schema.
func (r *Run) clearSchema(ctx context.Context) error {
	if r.schemaCleared {
		return nil
	}
	r.schemaCleared = true
	if r.Reference == "" {
		r.Notef("schema %s stays in the database; drop it manually when you are done", Schema)
		return nil
	}
	drop := func(ctx context.Context) error {
		return r.RunReference(ctx, &struct{}{}, "drop", "--database", r.Database, "--schema", Schema)
	}
	r.Cleanup(drop)
	return drop(ctx)
}

// StartReferenceServer starts "benchref serve" with args. Config.Reference must be set.
func (r *Run) StartReferenceServer(ctx context.Context, args ...string) (*Server, error) {
	args = append([]string{"serve", "--listen", "127.0.0.1:0"}, args...)
	return r.startServer(ctx, func(ctx context.Context) (*process, error) {
		return startProcess(ctx, r.Reference, os.Environ(), args...)
	})
}

func (r *Run) startServer(ctx context.Context, start func(context.Context) (*process, error)) (*Server, error) {
	p, err := start(ctx)
	if err != nil {
		return nil, err
	}
	s := &Server{Address: p.address, PID: p.command.Process.Pid, process: p, start: start}
	r.Cleanup(func(context.Context) error { return s.Stop() })
	return s, nil
}

// RunReference runs benchref and decodes its JSON output into result.
func (r *Run) RunReference(ctx context.Context, result any, args ...string) error {
	command := exec.CommandContext(ctx, r.Reference, args...)
	command.Cancel = func() error { return command.Process.Signal(syscall.SIGTERM) }
	command.WaitDelay = stopTimeout
	stderr := &tailBuffer{}
	command.Stderr = stderr
	out, err := command.Output()
	if err != nil {
		return fmt.Errorf("%s %s: %w: %s", r.Reference, args[0], err, stderr)
	}
	if err := json.Unmarshal(out, result); err != nil {
		return fmt.Errorf("%s %s printed invalid JSON: %w: %q", r.Reference, args[0], err, out)
	}
	return nil
}

// Restart restarts the server on the same store. It does nothing for an external server.
func (s *Server) Restart(ctx context.Context) error {
	if s.process == nil {
		return nil
	}
	if err := s.Stop(); err != nil {
		return err
	}
	p, err := s.start(ctx)
	if err != nil {
		return err
	}
	s.process, s.Address, s.PID = p, p.address, p.command.Process.Pid
	return nil
}

// Stop stops a started server. It is idempotent and does nothing for an external server.
func (s *Server) Stop() error {
	if s.process == nil {
		return nil
	}
	return s.process.stop()
}

// Usage returns the server's resource usage. PID must be set.
func (s *Server) Usage() (Usage, error) { return ReadUsage(s.PID) }

const (
	// startTimeout limits server startup, including schema creation.
	startTimeout = 30 * time.Second
	// stopTimeout is the delay between SIGTERM and SIGKILL.
	stopTimeout = 15 * time.Second
)

// process is a child server process.
type process struct {
	command *exec.Cmd
	address string
	stderr  *tailBuffer
	// exited is closed after err is set to the exit status.
	exited   chan struct{}
	err      error
	stopping bool
}

// startProcess runs a binary and waits for it to print "serving on ADDRESS".
func startProcess(ctx context.Context, path string, env []string, args ...string) (*process, error) {
	p := &process{command: exec.Command(path, args...), stderr: &tailBuffer{}, exited: make(chan struct{})}
	p.command.Env, p.command.Stderr = env, p.stderr
	// Avoid StdoutPipe, which Wait closes even if it is still being read.
	reader, writer, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	p.command.Stdout = writer
	err = p.command.Start()
	writer.Close()
	if err != nil {
		reader.Close()
		return nil, fmt.Errorf("start server: %w", err)
	}
	addressCh := make(chan string, 1)
	go func() {
		readAddress(reader, addressCh)
		reader.Close()
		if p.err = p.command.Wait(); p.err == nil {
			p.err = errors.New("exit status 0")
		}
		close(p.exited)
	}()
	return p, p.awaitAddress(ctx, addressCh)
}

// awaitAddress waits for the server's address, and stops the process on timeout or
// cancellation.
func (p *process) awaitAddress(ctx context.Context, addressCh <-chan string) error {
	ctx, cancel := context.WithTimeoutCause(ctx, startTimeout, fmt.Errorf("not ready after %s", startTimeout))
	defer cancel()
	select {
	case p.address = <-addressCh:
		return nil
	case <-p.exited:
		return fmt.Errorf("server %s exited during startup: %w: %s", p.command.Path, p.err, p.stderr)
	case <-ctx.Done():
		err := fmt.Errorf("server %s: %w: %s", p.command.Path, context.Cause(ctx), p.stderr)
		return errors.Join(err, p.stop())
	}
}

// readAddress finds the address in the server's output and sends it on addressCh. It then
// discards the rest of the output.
func readAddress(out io.Reader, addressCh chan<- string) {
	lines := bufio.NewScanner(out)
	for lines.Scan() {
		if address, ok := strings.CutPrefix(lines.Text(), "serving on "); ok {
			address, _, _ = strings.Cut(address, ";")
			addressCh <- strings.TrimSpace(address)
			break
		}
	}
	_, _ = io.Copy(io.Discard, out)
}

// stop terminates the process. It returns an error if the process had already exited on
// its own.
func (p *process) stop() error {
	if p.stopping {
		<-p.exited
		return nil
	}
	p.stopping = true
	select {
	case <-p.exited:
		return fmt.Errorf("server %s exited unexpectedly: %w: %s", p.command.Path, p.err, p.stderr)
	default:
	}
	if err := p.command.Process.Signal(syscall.SIGTERM); err != nil {
		// The process just exited, or the platform has no SIGTERM.
		_ = p.command.Process.Kill()
	}
	select {
	case <-p.exited:
	case <-time.After(stopTimeout):
		_ = p.command.Process.Kill()
		<-p.exited
	}
	return nil
}

// tailBuffer keeps the last tailBufferSize bytes written to it.
type tailBuffer struct {
	mu   sync.Mutex // guards text
	text []byte
}

const tailBufferSize = 1500

func (b *tailBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.text = append(b.text, p...)
	if excess := len(b.text) - tailBufferSize; excess > 0 {
		b.text = append(b.text[:0], b.text[excess:]...)
	}
	return len(p), nil
}

// String returns the contents, omitting a truncated first line.
func (b *tailBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	text := strings.TrimSpace(string(b.text))
	if _, lines, cut := strings.Cut(text, "\n"); cut && len(b.text) == tailBufferSize {
		return lines
	}
	return text
}

// ChannelPrefix is the prefix of all benchmark channels. Applications that share the
// server must not use it.
const ChannelPrefix = "fanfare.bench/"

// NewChannelName returns a random channel name.
func (r *Run) NewChannelName() string {
	return ChannelPrefix + r.Scenario + "-" + strings.ToLower(rand.Text()[:10])
}

// NewChannel returns a new channel whose policy keeps the given number of frames per
// stream. On an external server, cleanup closes its streams and removes the policy.
func (s *Server) NewChannel(ctx context.Context, r *Run, backlog int) (string, error) {
	channel := r.NewChannelName()
	client, closeClient, err := s.client()
	if err != nil {
		return "", err
	}
	defer closeClient()
	if r.External() {
		r.Cleanup(func(ctx context.Context) error { return s.removeChannel(ctx, channel) })
	}
	frames := uint64(backlog)
	policy := &fanfarev1.Policy{Channel: channel, Backlog: &frames}
	if _, err := client.SetPolicy(ctx, &fanfarev1.SetPolicyRequest{Policy: policy}); err != nil {
		return "", fmt.Errorf("set a backlog of %d frames on %s: %w", backlog, channel, err)
	}
	return channel, nil
}

// client returns a regular gRPC client for setup and cleanup, and a function that closes
// it.
func (s *Server) client() (fanfarev1.FanfareServiceClient, func(), error) {
	var options []grpc.DialOption
	if s.credentials != nil {
		options = append(options, grpc.WithPerRPCCredentials(s.credentials))
	}
	conn, err := app.Dial([]string{s.Address}, s.tls, options...)
	if err != nil {
		return nil, nil, err
	}
	return fanfarev1.NewFanfareServiceClient(conn), func() { conn.Close() }, nil
}

// dial connects the load generator. It fetches credentials once per connection to keep
// that cost out of the measurement.
func (s *Server) dial(ctx context.Context, o load.Options) (*load.Conn, error) {
	if s.credentials != nil {
		var err error
		if o.Metadata, err = s.credentials.GetRequestMetadata(ctx); err != nil {
			return nil, err
		}
	}
	o.TLS = s.tls
	return load.Dial(ctx, s.Address, o)
}

const maxConcurrentCloses = 64

// removeChannel closes all streams of a channel and removes its policy.
func (s *Server) removeChannel(ctx context.Context, channel string) error {
	client, closeClient, err := s.client()
	if err != nil {
		return err
	}
	defer closeClient()
	if _, err := client.SetPolicy(ctx, &fanfarev1.SetPolicyRequest{Policy: &fanfarev1.Policy{Channel: channel}}); err != nil {
		return fmt.Errorf("remove the policy of %s: %w", channel, err)
	}
	closeGroup, ctx := errgroup.WithContext(ctx)
	closeGroup.SetLimit(maxConcurrentCloses)
	request := &fanfarev1.ListStreamsRequest{Channel: channel, PageSize: 1000}
	for {
		page, err := client.ListStreams(ctx, request)
		if err != nil {
			return fmt.Errorf("close the streams of %s: %w", channel, cmp.Or(closeGroup.Wait(), err))
		}
		for _, stream := range page.GetStreams() {
			closeGroup.Go(func() error {
				_, err := client.CloseStream(ctx, &fanfarev1.CloseStreamRequest{Channel: channel, Scope: stream.GetScope()})
				return err
			})
		}
		if request.PageToken = page.GetNextPageToken(); request.PageToken == "" {
			break
		}
	}
	if err := closeGroup.Wait(); err != nil {
		return fmt.Errorf("close the streams of %s: %w", channel, err)
	}
	return nil
}

// prefilledServer returns a server and a new channel with streamCount streams, each of
// which holds Sizes.Frames frames.
func (r *Run) prefilledServer(ctx context.Context, streamCount int) (*Server, string, error) {
	server, err := r.EnsureServer(ctx)
	if err != nil {
		return nil, "", err
	}
	channel, err := server.NewChannel(ctx, r, r.Sizes.Frames)
	if err != nil {
		return nil, "", err
	}
	r.Progressf("filling the backlog")
	return server, channel, server.Fill(ctx, channel, streamCount, r.Sizes.Frames, r.Sizes.Bytes)
}

const (
	// Limits for each batch that Fill publishes. Both are below the server's limits.
	batchFrames = 500
	batchBytes  = 2 << 20
)

// Fill publishes the given number of frames to each of streamCount streams. The
// streams' scopes are "0", "1" and so on.
func (s *Server) Fill(ctx context.Context, channel string, streamCount, frames, payloadBytes int) error {
	conn, err := s.dial(ctx, load.Options{})
	if err != nil {
		return err
	}
	defer conn.Close()
	payload := make([]byte, payloadBytes)
	batch := &fanfarev1.PublishBatchRequest{}
	publish := func() error {
		request, err := proto.Marshal(batch)
		if err != nil {
			return err
		}
		batch.Frames = batch.Frames[:0]
		_, err = conn.Call(ctx, fanfarev1.FanfareService_PublishBatch_FullMethodName, request)
		return err
	}
	batchSize := max(1, min(batchFrames, batchBytes/max(1, payloadBytes)))
	for i := range streamCount {
		for range frames {
			batch.Frames = append(batch.Frames, &fanfarev1.FrameInput{Channel: channel, Scope: strconv.Itoa(i), Payload: payload})
			if len(batch.Frames) == batchSize {
				if err := publish(); err != nil {
					return fmt.Errorf("fill backlog: %w", err)
				}
			}
		}
	}
	if len(batch.Frames) > 0 {
		if err := publish(); err != nil {
			return fmt.Errorf("fill backlog: %w", err)
		}
	}
	return nil
}
