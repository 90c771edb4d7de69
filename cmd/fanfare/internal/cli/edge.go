package cli

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/fanfare-io/fanfare/service/app"
	"github.com/fanfare-io/fanfare/service/auth"
)

// edgeOptions are the flags of fanfare edge.
type edgeOptions struct {
	serverOptions
	servers     []string
	token       clientToken
	upstreamTLS clientTLS
}

func (p *program) edgeCommand() *cobra.Command {
	var o edgeOptions
	cmd := &cobra.Command{
		Use:   "edge",
		Short: "Relay streams from servers to browsers",
		Long: `Relay streams from Fanfare servers to browsers as Server-Sent Events.

This relay process is called an edge. All browsers that watch a stream through an
edge share one subscription to a server. If that server fails, the edge switches
to another. An edge stores nothing, and browsers can resume on any edge, so you
can run as many edges as you need.

--tls-cert-file and --tls-key-file enable HTTPS for browsers. --tls or
--tls-ca-file enables TLS on the connections to the servers.

An edge is read-only. It serves /v1/events, /v1/watch, /v1/presence,
/v1/signed-url, /fanfare.js, /metrics, /healthz and /livez. To publish over
HTTP, use the HTTP port of "fanfare serve".
/healthz returns 200 while the edge is connected to a server that is ready and
accepts the edge's token, and while any revocations are up to date.

The edge's own token (--token-file or FANFARE_TOKEN) must allow subscribing to
every stream that the edge relays. All browsers share this token's quotas, so
issue the token with higher quotas than the defaults; see "fanfare token --help".
If the edge authorizes browsers, its token also needs the edge permission, to
read revocations. Replace the token file before the token expires, or the edge
stops serving streams.

The edge authorizes each browser in one of two ways:

  - a JWT in the Authorization header or in a cookie (--jwt-*, --http-cookie)
  - a signed URL (--signed-url-key-file)

If both are configured, browsers can exchange a JWT for a signed URL. If only
--signed-url-key-file is set, your application must sign the URLs with that key.
If neither is configured, the edge serves only local clients, and only from
servers that have no keys either, unless you pass --insecure-allow-remote.

On SIGTERM or SIGINT, /healthz returns 503, the edge keeps serving for
--drain-delay, and browsers are then asked to reconnect. On a second signal, the
edge exits immediately.`,
		Example: `  fanfare edge --http 127.0.0.1:7580
  fanfare edge --server 10.0.0.1:7420 --server 10.0.0.2:7420 --http 0.0.0.0:7480 --jwt-jwks-url https://id.example.com/keys --jwt-audience shop
  fanfare edge --server dns:///fanfare:7420 --token-file /run/secrets/token --signed-url-key-file /run/secrets/urls`,
		Annotations: map[string]string{daemonAnnotation: "true"},
		Args:        requireNoArgs,
		RunE: withFailureExitCode(func(cmd *cobra.Command, _ []string) error {
			// Unlike a replica, an edge can authorize browsers with signed URLs alone.
			o.auth.envSecret = p.envSecret(cmd, o.auth.configured() || len(o.signingKeyFiles) > 0)
			if err := o.check(cmd.Context(), p.env, cmd.Flags()); err != nil {
				return err
			}
			p.warnEmptySecurityFlags(cmd, &o.serverOptions)
			if o.token.credentials() != nil && !o.remoteAllowed() {
				return cmp.Or(o.token.check(), usagef("the edge has a token but no keys, so any client could read every stream that the token allows; "+
					"give the edge the servers' --jwt-* flags, or pass --insecure-allow-remote if those streams are public"))
			}
			if o.upstreamTLS == (clientTLS{}) {
				p.warnIfEmpty(cmd, "TLS to --server is off", "tls", "tls-ca-file", "tls-client-cert-file", "tls-server-name")
			}
			return p.runEdge(cmd.Context(), &o)
		}),
	}
	o.addFlags(cmd)
	o.token.addFlags(cmd)
	f := cmd.Flags()
	o.upstreamTLS.addFlags(f)
	f.StringArrayVar(&o.servers, "server", []string{defaultAddress}, "server `ADDRESS`: HOST:PORT (repeatable, comma-separated), unix:///PATH, or dns:///NAME:PORT for every address that NAME resolves to")
	f.StringVar(&o.http, "http", defaultHTTPAddress, "HTTP listen `ADDRESS`: HOST:PORT or unix:///PATH for a Unix socket with file mode 0600")
	return cmd
}

func (o *edgeOptions) check(ctx context.Context, env map[string]string, flags *pflag.FlagSet) error {
	var servers []string
	for _, list := range o.servers {
		if strings.Contains(list, "://") || strings.HasPrefix(list, "unix:") { // a path may contain commas
			servers = append(servers, list)
			continue
		}
		for server := range strings.SplitSeq(list, ",") {
			servers = append(servers, strings.TrimSpace(server))
		}
	}
	o.servers = servers
	for _, server := range servers {
		if server == "" {
			return usagef("--server must not be empty")
		}
		if err := checkServer(server); err != nil {
			return err
		}
		if len(servers) > 1 && !hostPortPattern.MatchString(server) && !strings.HasPrefix(server, "unix:") {
			return usagef("--server %q cannot be combined with other addresses; list each server as HOST:PORT", server)
		}
		if hint := portHint(server); hint != "" {
			return &usageError{fmt.Sprintf("invalid --server %q", server), hint}
		}
	}
	if err := o.serverOptions.check(ctx, env, flags); err != nil {
		return err
	}
	if o.http == httpOff {
		return usagef("--http cannot be \"off\", because an edge serves only HTTP")
	}
	return checkAddress(ctx, "http", o.http, o.remoteAllowed())
}

func (p *program) runEdge(ctx context.Context, o *edgeOptions) error {
	return p.runServer(ctx, &o.serverOptions, func(logger *slog.Logger, verifier *auth.Verifier) error {
		creds, err := o.upstreamTLS.credentials(logger, o.servers...)
		if err != nil {
			return err
		}
		o.monitoring.ClientCertificates = o.upstreamTLS.certificates
		return app.Edge(ctx, app.EdgeConfig{
			Servers:     o.servers,
			Credentials: creds,
			Token:       o.token.source(),
			HTTPAddress: o.http,
			Gateway:     o.gatewayConfig(verifier),
			DrainDelay:  o.drainDelay,
			Presence:    o.presence,
			Monitoring:  o.monitoring,
			Quota:       o.quota,
			Version:     p.version,
			Logger:      logger,
			OnReady: func(addresses app.Addresses) {
				fmt.Fprintf(p.stdout, "relaying streams from %s\nhealth on %s\nserving on %s\n",
					strings.Join(o.servers, ", "), httpURL(addresses.HTTP, "/healthz", o.tls.config != nil), httpURL(addresses.HTTP, "/v1/events", o.tls.config != nil))
			},
		})
	})
}
