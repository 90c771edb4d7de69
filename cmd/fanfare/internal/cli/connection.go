package cli

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/app"
)

const (
	defaultAddress = "127.0.0.1:7420"
	defaultTimeout = 30 * time.Second
)

// connection holds the flags and RPC state that all client commands share.
type connection struct {
	server   string
	token    clientToken
	timeout  time.Duration
	progress callProgress
	tls      clientTLS
	// transport holds the TLS credentials, which dialWithoutToken loads. It is nil for plaintext.
	transport credentials.TransportCredentials
}

func (c *connection) addFlags(cmd *cobra.Command) {
	cmd.Flags().StringVar(&c.server, "server", defaultAddress, "server `ADDRESS`: HOST:PORT or unix:///PATH")
	c.token.addFlags(cmd)
	c.tls.addFlags(cmd.Flags())
}

func (c *connection) addTimeoutFlag(cmd *cobra.Command, timeout time.Duration, usage string) {
	cmd.Flags().DurationVar(&c.timeout, "timeout", timeout, usage+"; 0 disables it")
}

// dial is like dialWithoutToken, but the connection also sends the token with each RPC.
func (c *connection) dial() (*grpc.ClientConn, error) {
	if token := c.token.credentials(); token != nil {
		return c.dialWithoutToken(grpc.WithPerRPCCredentials(token))
	}
	return c.dialWithoutToken()
}

// dialWithoutToken validates the flags and returns a ClientConn, which connects on its
// first RPC.
func (c *connection) dialWithoutToken(options ...grpc.DialOption) (*grpc.ClientConn, error) {
	if c.timeout < 0 {
		return nil, usagef("--timeout must not be negative")
	}
	if err := checkServer(c.server); err != nil {
		return nil, err
	}
	if err := c.token.check(); err != nil {
		return nil, err
	}
	var err error
	if c.transport, err = c.tls.credentials(slog.New(slog.DiscardHandler), c.server); err != nil {
		return nil, err
	}
	conn, err := app.Dial([]string{c.server}, c.transport, append(options, grpc.WithStatsHandler(&c.progress))...)
	if err != nil {
		return nil, usagef("invalid --server %q: %v", c.server, err)
	}
	return conn, nil
}

// call runs fn on a new connection, subject to --timeout, and passes any error through
// explainError.
func (c *connection) call(ctx context.Context, fn func(context.Context, *grpc.ClientConn) error) error {
	conn, err := c.dial()
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	return c.explainError(ctx, fn(ctx, conn))
}

// withTimeout applies --timeout, where zero means no limit.
func (c *connection) withTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if c.timeout == 0 {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, c.timeout)
}

var errInterrupted = errors.New("interrupted")

// noResponseError means that a request was sent but no response arrived, so the request
// may or may not have taken effect.
type noResponseError struct{ message string }

func (e *noResponseError) Error() string { return e.message }

// withRetryAdvice appends advice to err if it is a noResponseError.
func withRetryAdvice(err error, advice string) error {
	var noResponse *noResponseError
	if errors.As(err, &noResponse) {
		return fmt.Errorf("%w; %s", err, advice)
	}
	return err
}

// explainError converts a gRPC status to a message with a remedy. Other errors are
// returned unchanged. After a connection failure it probes the address to find the
// cause.
func (c *connection) explainError(ctx context.Context, err error) error {
	if err == nil {
		return nil
	}
	if errors.Is(err, context.Canceled) {
		return c.interruptError()
	}
	st, isStatus := status.FromError(err)
	if !isStatus {
		return err
	}
	reason := errorReason(st)
	if clientErr, ok := errors.AsType[*clientlib.Error](err); ok {
		reason = clientErr.Reason
		if flag := joinFlags[clientErr.Field]; flag != "" {
			return fmt.Errorf("%s %s", strings.Replace(st.Message(), clientErr.Field, flag, 1), formatCode(st.Code(), reason))
		}
	}
	switch {
	case st.Code() == codes.Unavailable && reason == "" && c.progress.responseLost():
		return &noResponseError{fmt.Sprintf("connection to %s lost", c.server)}
	case st.Code() == codes.Unavailable && reason == "" && !c.progress.sent.Load():
		return c.connectError(ctx, transportCause(st.Message()))
	case st.Code() == codes.Unimplemented:
		return fmt.Errorf("server at %s does not support this request: %s", c.server, st.Message())
	case st.Code() == codes.DeadlineExceeded:
		return c.timeoutError()
	case st.Code() == codes.Canceled:
		return c.interruptError()
	case st.Code() == codes.Unauthenticated && reason != "" && c.token.credentials() != nil:
		return fmt.Errorf("%s %s; replace the token in %s", st.Message(), formatCode(st.Code(), reason), cmp.Or(c.token.file, envVarName(tokenFlag)))
	case st.Code() == codes.Unauthenticated && reason != "":
		return fmt.Errorf("%s %s; provide a token with --%s or %s", st.Message(), formatCode(st.Code(), reason), tokenFileFlag, envVarName(tokenFlag))
	default:
		return fmt.Errorf("%s %s", st.Message(), formatCode(st.Code(), reason))
	}
}

func (c *connection) connectError(ctx context.Context, cause string) error {
	if c.transport != nil {
		return fmt.Errorf("cannot connect to %s with TLS: %s; %s", c.server, strings.TrimPrefix(cause, "transport: authentication handshake failed: "), tlsRemedy(cause))
	}
	if mismatch := diagnoseProtocol(ctx, c.server); mismatch != "" {
		return fmt.Errorf("server at %s %s", c.server, mismatch)
	}
	err := fmt.Errorf("cannot connect to %s: %s; start a server with fanfare serve, or check --server", c.server, cause)
	if hint := portHint(c.server); hint != "" {
		return fmt.Errorf("%w; %s", err, hint)
	}
	return err
}

func (c *connection) interruptError() error {
	if c.progress.sent.Load() {
		return &noResponseError{errInterrupted.Error()}
	}
	return errInterrupted
}

func (c *connection) timeoutError() error {
	if c.progress.sent.Load() {
		return &noResponseError{fmt.Sprintf("timed out waiting for a response from %s (--timeout %s)", c.server, c.timeout)}
	}
	return fmt.Errorf("timed out connecting to %s after %s", c.server, c.timeout)
}

// formatCode returns "(Code, REASON)", "(Code)" if there is no reason, or "(REASON)" if
// the reason repeats the code.
func formatCode(code codes.Code, reason string) string {
	if reason == "" {
		return fmt.Sprintf("(%s)", code)
	}
	if strings.EqualFold(code.String(), strings.ReplaceAll(reason, "_", "")) {
		return fmt.Sprintf("(%s)", reason)
	}
	return fmt.Sprintf("(%s, %s)", code, reason)
}

// errorReason returns the reason in st's ErrorInfo. It is empty for errors from the
// transport or a proxy.
func errorReason(st *status.Status) string {
	for _, detail := range st.Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok {
			return info.Reason
		}
	}
	return ""
}

// transportCause strips gRPC's prefixes from a connection error.
func transportCause(message string) string {
	if i := strings.LastIndex(message, "desc = "); i >= 0 {
		message = message[i+len("desc = "):]
	}
	return strings.TrimPrefix(strings.Trim(message, `"`), "transport: Error while dialing: ")
}

// validateStreamArgs validates the CHANNEL and SCOPE arguments.
func validateStreamArgs(_ *cobra.Command, args []string) error {
	if len(args) != 2 {
		return usagef("expected CHANNEL and SCOPE, got %s (use '' for an empty scope)", pluralize(len(args), "argument"))
	}
	return usageErrorFromLimitError(streamFromArgs(args).ValidateUnreserved(), nil)
}

// withPayloadHint extends the check of a command that takes two names. A third argument is
// probably meant as the payload.
func withPayloadHint(validate cobra.PositionalArgs) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) > 2 {
			return usagef("unexpected argument %s; pass the payload with --data, --file or standard input", quoteArgument(args[2]))
		}
		return validate(cmd, args)
	}
}

// pluralize formats a count and a noun, such as "1 argument" or "2 arguments".
func pluralize(n int, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}

// usageErrorFromLimitError converts a backlog.LimitError to a usage error. The flags map gives
// the flag name for each protocol field. A field that is not in the map is assumed to come
// from a positional argument.
func usageErrorFromLimitError(err error, flags map[string]string) error {
	var limit *backlog.LimitError
	if !errors.As(err, &limit) {
		return err
	}
	if flag, ok := flags[limit.Field]; ok {
		return usagef("--%s %s", flag, limit.Message)
	}
	return usagef("%s", limit)
}

func streamFromArgs(args []string) backlog.StreamName {
	return backlog.StreamName{Channel: args[0], Scope: args[1]}
}

// formatPosition returns EPOCH-SEQUENCE, or 0-0 for nil.
func formatPosition(p *fanfarev1.Position) string {
	return backlog.Position{Epoch: p.GetEpoch(), Sequence: p.GetSequence()}.String()
}

// callProgress is a stats.Handler that records how far the latest RPC got. The status
// alone is ambiguous: UNAVAILABLE covers both an unreachable server and a server that
// failed after receiving the request.
type callProgress struct {
	// sent is set once the request headers are written. The server may then act on the
	// RPC.
	sent atomic.Bool
	// gotStatus is set once the server's status is received.
	gotStatus atomic.Bool
}

// responseLost reports whether a finished RPC was sent but got no status from the server.
func (p *callProgress) responseLost() bool { return p.sent.Load() && !p.gotStatus.Load() }

func (p *callProgress) HandleRPC(_ context.Context, event stats.RPCStats) {
	switch event.(type) {
	case *stats.Begin:
		// Begin also fires for a transparent retry. Resetting is safe then, because gRPC
		// retries transparently only if the server never saw the first attempt.
		p.sent.Store(false)
		p.gotStatus.Store(false)
	case *stats.OutHeader:
		p.sent.Store(true)
	case *stats.InTrailer:
		p.gotStatus.Store(true)
	}
}

func (p *callProgress) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context { return ctx }

func (p *callProgress) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }

func (p *callProgress) HandleConn(context.Context, stats.ConnStats) {}

// probeTimeout bounds each connection attempt of diagnoseProtocol.
const probeTimeout = time.Second

// http2Preface is the client connection preface and an empty SETTINGS frame (RFC 9113,
// section 3.4).
const http2Preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"

// diagnoseProtocol probes an address after a failed gRPC connection. It describes the
// protocol mismatch and its remedy, or returns "" if it finds none.
func diagnoseProtocol(ctx context.Context, server string) string {
	network, address := networkAddress(server)
	// Ignore the deadline of the failed RPC, which may already have passed.
	ctx = context.WithoutCancel(ctx)
	response := probeHTTP2(ctx, network, address)
	if strings.HasPrefix(response, "HTTP/") {
		return "speaks HTTP/1, not gRPC; set --server to the address that fanfare serve prints (default " + defaultAddress + ")"
	}
	if speaksTLS(ctx, network, address) {
		return "requires TLS; use --tls, or --tls-ca-file for a private CA"
	}
	return ""
}

// networkAddress converts a gRPC target to arguments for net.Dial.
func networkAddress(server string) (network, address string) {
	if path, isUnix := strings.CutPrefix(server, app.UnixPrefix); isUnix {
		return "unix", path
	}
	if path, isUnix := strings.CutPrefix(server, "unix:"); isUnix {
		return "unix", path
	}
	for _, scheme := range []string{"dns:///", "passthrough:///", "dns:"} {
		server = strings.TrimPrefix(server, scheme)
	}
	if _, _, err := net.SplitHostPort(server); err != nil {
		server = net.JoinHostPort(server, "443") // gRPC's default port
	}
	return "tcp", server
}

// probeHTTP2 sends the HTTP/2 preface and returns the first bytes of the response, if
// any.
func probeHTTP2(ctx context.Context, network, address string) string {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	conn, err := (&net.Dialer{}).DialContext(ctx, network, address)
	if err != nil {
		return ""
	}
	defer conn.Close()
	deadline, _ := ctx.Deadline()
	if conn.SetDeadline(deadline) != nil {
		return ""
	}
	if _, err := io.WriteString(conn, http2Preface); err != nil {
		return ""
	}
	response := make([]byte, len("HTTP/"))
	n, _ := io.ReadFull(conn, response)
	return string(response[:n])
}

// speaksTLS reports whether the server responds to a TLS handshake. The certificate is
// not verified, because no data is sent.
func speaksTLS(ctx context.Context, network, address string) bool {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	dialer := &tls.Dialer{Config: &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2"}}}
	conn, err := dialer.DialContext(ctx, network, address)
	if err != nil {
		// A "remote error" is a TLS alert, which only a TLS server would send.
		var opErr *net.OpError
		return errors.As(err, &opErr) && opErr.Op == "remote error"
	}
	return conn.Close() == nil
}
