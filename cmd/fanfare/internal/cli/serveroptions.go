package cli

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/fanfare-io/fanfare/backlog/textfile"
	"github.com/fanfare-io/fanfare/backlog/weborigin"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/app"
	"github.com/fanfare-io/fanfare/service/auth"
)

const (
	defaultHTTPAddress = "127.0.0.1:7480"
	// httpOff is the value of --http that disables HTTP.
	httpOff = "off"

	maxHTTPConnections = 1_000_000

	defaultHTTPRetry = 2 * time.Second
	minHTTPRetry     = 100 * time.Millisecond
	maxHTTPRetry     = time.Hour
)

// serverOptions are the flags that the serve and edge commands share.
type serverOptions struct {
	auth             authOptions
	tls              serverTLS
	http             string
	maxConnections   int
	allowedOrigins   []string
	cookie           string
	signingKeyFiles  []string
	retry            time.Duration
	allowRemote      bool
	drainDelay       time.Duration
	presence         app.PresenceConfig
	logLevel         string
	logFormat        string
	logSubscriptions bool
	monitoring       app.MonitoringConfig
	quota            app.Quota

	// The fields below are derived from the flags.
	signer                     *sse.Signer  // nil without signingKeyFiles
	subscriptionLogger         *slog.Logger // set by startLog
	httpSet, maxConnectionsSet bool         // whether the user set --http and --http-max-connections
}

// addFlags registers all shared flags except --http, whose help differs by command.
func (o *serverOptions) addFlags(cmd *cobra.Command) {
	cmd.SetUsageFunc(printServerUsage)
	o.auth.addFlags(cmd)
	f := cmd.Flags()
	o.tls.addFlags(f)
	f.IntVar(&o.maxConnections, "http-max-connections", app.DefaultHTTPConnections, "maximum concurrent SSE connections and streaming RPCs over HTTP; capped at half the open file limit")
	f.StringArrayVar(&o.allowedOrigins, "http-allowed-origin", nil, "allow CORS requests from `ORIGIN`: https://app.example.com, https://*.example.com, or \"*\" to allow any origin but no cookies (repeatable)")
	f.DurationVar(&o.retry, "http-retry", defaultHTTPRetry, "minimum delay before a browser reopens an SSE connection; the actual delay is random, up to 3 times this value")
	f.StringVar(&o.cookie, "http-cookie", "", "`NAME` of a cookie that can carry the JWT in Server-Sent Events (SSE) requests")
	f.StringArrayVar(&o.signingKeyFiles, "signed-url-key-file", nil, "accept SSE URLs signed with the key at `PATH` (32 bytes or more) in place of a JWT; if repeated, every key is accepted and the first key signs new URLs")
	f.IntVar(&o.quota.Subscriptions, "quota-subscriptions", app.DefaultQuotaSubscriptions, "maximum subscriptions, including SSE, per user (JWT subject), unless the user's token allows more")
	f.BoolVar(&o.allowRemote, "insecure-allow-remote", false, "serve remote clients without authentication, directly or through a proxy, exposing all streams to the network")
	f.DurationVar(&o.drainDelay, "drain-delay", 5*time.Second, "time to keep serving after a shutdown signal, so that load balancers can move traffic away")
	f.DurationVar(&o.presence.Grace, "presence-grace", app.DefaultPresenceGrace, "how long a member stays on a stream after its last connection has ended")
	f.StringVar(&o.monitoring.Address, "metrics-addr", "", "serve /metrics on `ADDRESS` (HOST:PORT or unix:///PATH) instead of the HTTP port; this address also serves /healthz and /livez, and has no TLS or authentication")
	f.BoolVar(&o.monitoring.Pprof, "pprof", false, "serve Go profiles under /debug/pprof/ on --metrics-addr")
	f.StringVar(&o.logLevel, "log-level", "info", "minimum log level: debug, info, warn or error")
	f.StringVar(&o.logFormat, "log-format", "text", "log format: text or json")
	f.BoolVar(&o.logSubscriptions, "log-subscriptions", false, "also log the start and normal end of every subscription, without a rate limit and whatever the log level")
}

// check validates the flags and loads the key files.
func (o *serverOptions) check(ctx context.Context, env map[string]string, flags *pflag.FlagSet) error {
	if err := o.checkEmptyAuthFlags(env, flags); err != nil {
		return err
	}
	o.httpSet = flags.Changed("http")
	o.maxConnectionsSet = flags.Changed("http-max-connections")
	switch {
	case o.maxConnections < 1 || o.maxConnections > maxHTTPConnections:
		return usagef("--http-max-connections must be between 1 and %d", maxHTTPConnections)
	case o.retry < minHTTPRetry || o.retry > maxHTTPRetry:
		return usagef("--http-retry must be between %s and %s", minHTTPRetry, formatDuration(maxHTTPRetry))
	case o.cookie != "" && (&http.Cookie{Name: o.cookie, Value: "x"}).Valid() != nil:
		return usagef("--http-cookie %q is not a valid cookie name", o.cookie)
	case o.cookie != "" && !o.auth.configured():
		return usagef("--http-cookie requires %s", jwtKeyFlags)
	case o.monitoring.Pprof && o.monitoring.Address == "":
		return usagef("--pprof requires --metrics-addr")
	case o.quota.Subscriptions < 1:
		return usagef("--quota-subscriptions must be at least 1")
	case o.presence.Grace <= 0:
		return usagef("--presence-grace must be positive")
	case o.drainDelay < 0:
		return usagef("--drain-delay must not be negative")
	}
	if address := o.monitoring.Address; address != "" {
		if err := checkAddress(ctx, "metrics-addr", address, true); err != nil {
			return err
		}
	}
	for i, origin := range o.allowedOrigins {
		var valid bool
		if o.allowedOrigins[i], valid = weborigin.Normalize(origin); !valid {
			return invalidOriginError(origin)
		}
	}
	if err := o.auth.check(); err != nil {
		return err
	}
	return o.loadSigner()
}

// authRequired reports whether clients need a token or a signed URL.
func (o *serverOptions) authRequired() bool { return o.auth.configured() || o.signer != nil }

func (o *serverOptions) remoteAllowed() bool { return o.allowRemote || o.authRequired() }

func (o *serverOptions) gatewayConfig(verifier *auth.Verifier) app.GatewayConfig {
	cfg := app.GatewayConfig{
		AllowedOrigins: o.allowedOrigins,
		// --insecure-allow-remote applies only to an explicit --http address. A user may pass
		// the flag just to allow remote gRPC clients, and the default HTTP port must then
		// keep its protection against DNS rebinding.
		LoopbackOnly:       !o.authRequired() && (!o.allowRemote || !o.httpSet),
		AllowForwarded:     o.allowRemote,
		TLS:                o.tls.config,
		Verifier:           verifier,
		Cookie:             o.cookie,
		Signer:             o.signer,
		Retry:              o.retry,
		SubscriptionLogger: o.subscriptionLogger,
	}
	if o.maxConnectionsSet {
		cfg.MaxConnections = o.maxConnections
	}
	return cfg
}

// runServer sets up logging, TLS, authentication and GC tuning, and then calls run.
func (p *program) runServer(ctx context.Context, o *serverOptions, run func(*slog.Logger, *auth.Verifier) error) error {
	// If the log's reader exits, count the lost lines instead of dying without a drain.
	signal.Ignore(syscall.SIGPIPE)
	logger, flushLog, err := o.startLog(p.stderr)
	if err != nil {
		return err
	}
	defer flushLog()
	if o.logFormat == "json" {
		p.stdout = io.Discard // suppress the startup banner; the log has the same addresses
	}
	if err := o.tls.load(logger); err != nil {
		return err
	}
	o.monitoring.ServerCertificates = o.tls.certificates
	if p.env["GOMEMLIMIT"] == "" {
		setMemoryLimit(ctx, logger)
	}
	verifier, err := o.auth.newVerifier(ctx, logger)
	if err != nil {
		return err
	}
	if p.env["GOGC"] == "" {
		defer app.TuneGC()()
	}
	return withListenHint(run(logger, verifier))
}

func invalidOriginError(origin string) error {
	if strings.Contains(origin, "*") {
		return usagef("invalid wildcard in --http-allowed-origin %q: use \"*\" for any origin, or https://*.example.com for subdomains", origin)
	}
	return usagef("invalid --http-allowed-origin %q: use an origin such as https://app.example.com", origin)
}

func (o *serverOptions) loadSigner() error {
	if len(o.signingKeyFiles) == 0 {
		return nil
	}
	var keys [][]byte
	for _, path := range o.signingKeyFiles {
		if err := checkSecretPath("signed-url-key-file", path, path); err != nil {
			return usagef("%v", err)
		}
		key, err := textfile.ReadBytes(path)
		if err == nil && !textfile.IsBinary(key) {
			key = bytes.TrimSpace(key)
			err = textfile.CheckSecret(key)
		}
		if err != nil {
			return usagef("--signed-url-key-file %s: %v", path, err)
		}
		if len(key) < sse.MinKeyBytes {
			return usagef("--signed-url-key-file %s is too short (%d bytes, minimum %d); generate a key with head -c 32 /dev/urandom | base64", path, len(key), sse.MinKeyBytes)
		}
		keys = append(keys, key)
	}
	signer, err := sse.NewSigner(keys...)
	o.signer = signer
	return err
}

// checkAddress validates a listen address without opening it. Unless allowRemote is set,
// it accepts only loopback addresses and Unix sockets.
func checkAddress(ctx context.Context, flag, address string, allowRemote bool) error {
	if path, ok := strings.CutPrefix(address, "unix:"); ok {
		if !strings.HasPrefix(path, "///") {
			return usagef("invalid --%s %q: use unix:///PATH with an absolute path", flag, address)
		}
		if err := app.CheckSocketPath(strings.TrimPrefix(path, "//")); err != nil {
			return usagef("--%s %s: %v", flag, address, err)
		}
		return nil
	}
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return usagef("invalid --%s %q: use HOST:PORT or unix:///PATH", flag, address)
	}
	if _, err := net.DefaultResolver.LookupPort(ctx, "tcp", port); err != nil || port == "" {
		return usagef("invalid --%s %q: port must be between 0 and 65535", flag, address)
	}
	if allowRemote {
		return nil
	}
	loopback, err := isLoopback(ctx, host)
	if err != nil {
		return usagef("invalid --%s %q: cannot resolve %s (%s); use a local address such as 127.0.0.1", flag, address, host, dnsErrorMessage(err))
	}
	if loopback {
		return nil
	}
	return usagef("--%s %s would accept remote connections without authentication; use 127.0.0.1 or a Unix socket, configure JWT keys, or pass --insecure-allow-remote", flag, address)
}

// isLoopback reports whether host resolves only to loopback addresses. An empty host
// means all interfaces.
func isLoopback(ctx context.Context, host string) (bool, error) {
	if host == "" {
		return false, nil
	}
	ips, err := net.DefaultResolver.LookupIPAddr(ctx, host)
	if err != nil {
		return false, err
	}
	hasRemote := slices.ContainsFunc(ips, func(ip net.IPAddr) bool { return !ip.IP.IsLoopback() })
	return len(ips) > 0 && !hasRemote, nil
}

// dnsErrorMessage returns a DNS error's message without the host and resolver names.
func dnsErrorMessage(err error) string {
	var dnsErr *net.DNSError
	if errors.As(err, &dnsErr) {
		return dnsErr.Err
	}
	return err.Error()
}

// withListenHint extends a ListenError with a hint that names the flag for changing the
// address. It returns other errors unchanged.
func withListenHint(err error) error {
	if listenErr, ok := errors.AsType[*app.ListenError](err); ok {
		return fmt.Errorf("%w; use --%s to choose another address", err, listenErr.FlagName)
	}
	return err
}

// httpURL formats the location of an HTTP path for the startup banner.
func httpURL(address, path string, secure bool) string {
	if strings.HasPrefix(address, app.UnixPrefix) {
		return address + ", " + path
	}
	if secure {
		return "https://" + address + path
	}
	return "http://" + address + path
}

// checkEmptyAuthFlags refuses an empty value that would let strangers in. It does so on a loopback
// address too, because a proxy can expose that.
func (o *serverOptions) checkEmptyAuthFlags(env map[string]string, flags *pflag.FlagSet) error {
	var names []string
	effect := "authentication would be off"
	switch {
	case o.auth.jwksURL != "":
		names, effect = []string{"jwt-audience", "jwt-issuer"}, "other applications' tokens could be accepted"
	case !o.auth.configured() && len(o.signingKeyFiles) == 0:
		names = []string{"jwt-secret", "jwt-secret-file", "jwt-public-key-file", "jwt-jwks-url", "signed-url-key-file"}
		if o.allowRemote { // client certificates would be the only protection
			names = append(names, "tls-client-ca-file")
		}
	}
	for _, name := range names {
		if setting := emptySetting(env, flags, name); setting != "" {
			return usagef("%s is empty, so %s; give it a value, or remove it", setting, effect)
		}
	}
	return nil
}

// warnEmptySecurityFlags warns if an empty value turns off TLS or the check of a claim.
func (p *program) warnEmptySecurityFlags(cmd *cobra.Command, o *serverOptions) {
	if o.auth.configured() {
		p.warnIfEmpty(cmd, "that claim is not checked", "jwt-issuer", "jwt-audience")
	}
	if o.tls.files == (app.TLSFiles{}) {
		p.warnIfEmpty(cmd, "TLS is off", "tls-cert-file", "tls-key-file")
	}
	p.warnIfEmpty(cmd, "client certificates are not required", "tls-client-ca-file")
}
