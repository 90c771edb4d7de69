package cli

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/netip"
	"net/url"
	"os"
	"regexp"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/app"
	"github.com/fanfare-io/fanfare/service/auth"
)

// maxSmallFileBytes limits the size of key, rules and token files, in case a flag points to a
// large file by mistake.
const maxSmallFileBytes = 1 << 20

// authOptions are the JWT verification flags of the serve and edge commands.
type authOptions struct {
	secretFiles      []string
	publicKeyFiles   []string
	jwksURL          string
	issuer           string
	audience         string
	leeway           time.Duration
	permissionsClaim string
	rulesFile        string

	// The check method loads the fields below from the rules file and the key files.
	rules []auth.Rule
	keys  []auth.Key
}

func (o *authOptions) addFlags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringArrayVar(&o.secretFiles, "jwt-secret-file", nil, "require JWTs signed with the HMAC secret in a file, given as `[KID=]PATH` where KID is an optional key ID (repeatable)")
	f.StringArrayVar(&o.publicKeyFiles, "jwt-public-key-file", nil, "require JWTs verified by a PEM public key in a file, given as `[KID=]PATH` where KID is an optional key ID (repeatable)")
	f.StringVar(&o.jwksURL, "jwt-jwks-url", "", "require JWTs verified by the JSON Web Key Set at `URL`, which must use https unless the host is a loopback address")
	f.StringVar(&o.issuer, "jwt-issuer", "", "accept only JWTs with this \"iss\" claim (default: not checked)")
	f.StringVar(&o.audience, "jwt-audience", "", "accept only JWTs with this \"aud\" claim (default: not checked)")
	f.StringVar(&o.permissionsClaim, "jwt-permissions-claim", "", "read permissions from this JWT `CLAIM`: a claim name, or a JSON Pointer such as /app_metadata/fanfare (default: fanfare)")
	f.StringVar(&o.rulesFile, "jwt-rules-file", "", "grant additional permissions to valid JWTs according to the JSON rules at `PATH`")
	f.DurationVar(&o.leeway, "jwt-leeway", 30*time.Second, "allowed clock skew when validating JWTs")
}

// configured reports whether authentication is enabled.
func (o *authOptions) configured() bool {
	return len(o.secretFiles) > 0 || len(o.publicKeyFiles) > 0 || o.jwksURL != ""
}

// check validates the flags and loads the key files.
func (o *authOptions) check() error {
	switch {
	case o.leeway < 0 || o.leeway > maxLeeway:
		return usagef("--jwt-leeway must be between 0 and %s", formatDuration(maxLeeway))
	case !o.configured() && (o.issuer != "" || o.audience != ""):
		return usagef("--jwt-issuer and --jwt-audience require %s", jwtKeyFlags)
	case !o.configured() && (o.permissionsClaim != "" || o.rulesFile != ""):
		return usagef("--jwt-permissions-claim and --jwt-rules-file require %s", jwtKeyFlags)
	case o.jwksURL != "":
		// Require HTTPS, because an attacker who can modify the keys in transit can forge
		// tokens.
		if u, err := url.Parse(o.jwksURL); err != nil || u.Host == "" || u.Scheme != "https" && (u.Scheme != "http" || !isLoopbackName(u.Hostname())) {
			// Do not echo the URL, which may contain a password.
			return usagef("--jwt-jwks-url must be an https:// URL, or an http:// URL on a loopback address")
		}
	}
	o.keys = nil
	for _, file := range o.secretFiles {
		err := readKeyFile("jwt-secret-file", file, func(id string, text []byte) error {
			key, err := auth.ParseSecret(id, text)
			o.keys = append(o.keys, key)
			return err
		})
		if err != nil {
			return err
		}
	}
	for _, file := range o.publicKeyFiles {
		err := readKeyFile("jwt-public-key-file", file, func(id string, text []byte) error {
			keys, err := auth.ParsePublicKeys(id, text)
			o.keys = append(o.keys, keys...)
			return err
		})
		if err != nil {
			return err
		}
	}
	return o.loadRules()
}

func (o *authOptions) loadRules() error {
	if o.rulesFile == "" {
		return nil
	}
	text, err := readSmallFile(o.rulesFile)
	if err == nil {
		o.rules, err = auth.ParseRules(text)
	}
	if err != nil {
		return usagef("--jwt-rules-file %s: %v", o.rulesFile, err)
	}
	return nil
}

// isLoopbackName reports whether host is localhost or a loopback IP, without using DNS.
func isLoopbackName(host string) bool {
	address, err := netip.ParseAddr(host)
	return err == nil && address.Unmap().IsLoopback() || strings.EqualFold(host, "localhost")
}

const (
	maxLeeway   = time.Hour
	jwtKeyFlags = "--jwt-secret-file, --jwt-public-key-file or --jwt-jwks-url"
)

// keyFilePattern matches KID=PATH, where KID is a key ID.
var keyFilePattern = regexp.MustCompile(`^([A-Za-z0-9._-]+)=(.+)$`)

// readKeyFile reads the file named by a [KID=]PATH flag value and passes it to parse.
func readKeyFile(flag, value string, parse func(id string, text []byte) error) error {
	id, path := "", value
	if m := keyFilePattern.FindStringSubmatch(value); m != nil {
		id, path = m[1], m[2]
	}
	text, err := readSmallFile(path)
	if err == nil {
		err = parse(id, text)
	}
	if err != nil {
		return usagef("--%s %s: %v", flag, path, err)
	}
	return nil
}

// readSmallFile reads a file of at most maxSmallFileBytes.
func readSmallFile(path string) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, errors.Unwrap(err) // callers add the path
	}
	defer file.Close()
	text, err := io.ReadAll(io.LimitReader(file, maxSmallFileBytes+1))
	if err == nil && len(text) > maxSmallFileBytes {
		err = fmt.Errorf("file exceeds %d bytes", maxSmallFileBytes)
	}
	return text, err
}

// newVerifier returns nil if authentication is disabled. The verifier refreshes its keys
// until ctx is canceled.
func (o *authOptions) newVerifier(ctx context.Context, logger *slog.Logger) (*auth.Verifier, error) {
	if !o.configured() {
		return nil, nil
	}
	config := auth.Config{
		Keys: o.keys, JWKSURL: o.jwksURL, Issuer: o.issuer, Audience: o.audience, Leeway: o.leeway, Logger: logger,
		PermissionsClaim: o.permissionsClaim, Rules: o.rules,
	}
	if o.leeway == 0 {
		config.Leeway = -1 // the verifier treats 0 as its default and -1 as no leeway
	}
	return auth.NewVerifier(ctx, config)
}

const (
	tokenFlag     = "token"
	tokenFileFlag = "token-file"
)

// clientToken supplies the bearer token of a client command. It is safe for concurrent
// use.
type clientToken struct {
	file     string // --token-file
	envToken string // FANFARE_TOKEN

	mu          sync.Mutex // guards the cache below
	cached      string
	cachedState fileState
}

// fileState is used to detect changes to a file.
type fileState struct {
	modTime time.Time
	size    int64
}

func (t *clientToken) addFlags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringVar(&t.file, tokenFileFlag, "", "read the bearer token from `PATH` and reload it when the file changes; alternatively, set FANFARE_TOKEN to the token")
	f.StringVar(&t.envToken, tokenFlag, "", "bearer token; accepted only from the environment")
	_ = f.MarkHidden(tokenFlag) // fails only for an unknown flag
}

// check verifies that the token, if one is configured, can be read.
func (t *clientToken) check() error {
	if t.credentials() == nil {
		return nil
	}
	if _, err := t.current(); err != nil {
		return usagef("%v", err)
	}
	return nil
}

// source returns a token source for clientlib, or nil if no token is configured.
func (t *clientToken) source() clientlib.TokenSource {
	if t.credentials() == nil {
		return nil
	}
	return func(context.Context, bool) (string, error) { return t.current() }
}

// credentials returns gRPC credentials that send the token, or nil if no token is
// configured.
func (t *clientToken) credentials() credentials.PerRPCCredentials {
	if t.file == "" && t.envToken == "" {
		return nil
	}
	return t
}

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (t *clientToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	token, err := t.current()
	if err != nil {
		return nil, status.Error(codes.Unauthenticated, err.Error())
	}
	return map[string]string{"authorization": "Bearer " + token}, nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials. It allows tokens on
// plaintext connections, because the operator decides whether to use TLS.
func (*clientToken) RequireTransportSecurity() bool { return false }

// current returns the token, rereading the token file if the file has changed.
func (t *clientToken) current() (string, error) {
	if t.file == "" {
		return checkToken(envVarName(tokenFlag), t.envToken)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	info, err := os.Stat(t.file)
	if err != nil {
		return "", fmt.Errorf("--%s %s: %w", tokenFileFlag, t.file, errors.Unwrap(err))
	}
	state := fileState{info.ModTime(), info.Size()}
	if t.cached != "" && state == t.cachedState {
		return t.cached, nil
	}
	text, err := readSmallFile(t.file)
	if err != nil {
		return "", fmt.Errorf("--%s %s: %w", tokenFileFlag, t.file, err)
	}
	token, err := checkToken("--"+tokenFileFlag+" "+t.file, string(bytes.TrimSpace(text)))
	if err != nil {
		return "", err
	}
	t.cached, t.cachedState = token, state
	return token, nil
}

// checkToken rejects a token that is not a valid header value. The error names the
// token's source and never includes the token.
func checkToken(source, token string) (string, error) {
	isInvalidRune := func(r rune) bool { return r <= ' ' || r > '~' }
	if token == "" {
		return "", fmt.Errorf("%s is empty", source)
	}
	if strings.ContainsFunc(token, isInvalidRune) {
		return "", fmt.Errorf("invalid token in %s: must be printable ASCII without spaces", source)
	}
	return token, nil
}

// tokenOptions are the flags of fanfare token.
type tokenOptions struct {
	secretFiles                    []string
	subscribe, publish, seal, work []string
	admin                          bool
	subject                        string
	issuer, audience               string
	expiresIn                      time.Duration
	quota                          app.Quota
}

func (p *program) tokenCommand() *cobra.Command {
	var o tokenOptions
	cmd := &cobra.Command{
		Use:   "token",
		Short: "Sign a JWT for development and testing",
		Long: `Sign a JWT and print it. Pass the same --jwt-secret-file that the server uses.
The token grants the permissions given by the flags until it expires. In
production, issue tokens with the same claims from your own identity service.

--subscribe, --publish and --seal accept CHANNEL=SCOPE, or CHANNEL for all
scopes. For tasks, --publish and --work accept CHANNEL=GROUP in the same way. A
trailing "*" matches any suffix. Names in these flags cannot contain "=".`,
		Example: `  head -c 32 /dev/urandom | base64 > secret
  fanfare serve --jwt-secret-file secret
  fanfare token --jwt-secret-file secret --subscribe 'chat/*' --publish chat/messages=lobby > token
  fanfare publish chat/messages lobby --data hello --token-file token

  # An edge (a relay for browsers) serves many users, so it needs higher quotas:
  fanfare token --jwt-secret-file secret --subject edge --subscribe '*' --quota-subscriptions 50000`,
		Args: requireNoArgs,
		RunE: withFailureExitCode(func(*cobra.Command, []string) error {
			token, err := o.sign()
			if err != nil {
				return err
			}
			if _, err := fmt.Fprintln(p.stdout, token); err != nil {
				return &outputError{err}
			}
			return nil
		}),
	}
	f := cmd.Flags()
	f.StringArrayVar(&o.secretFiles, "jwt-secret-file", nil, "sign with the HMAC secret in a file, given as `[KID=]PATH` where KID is an optional key ID; if repeated, only the first file is used")
	f.StringArrayVar(&o.subscribe, "subscribe", nil, "allow subscribing to `CHANNEL[=SCOPE]` (repeatable)")
	f.StringArrayVar(&o.publish, "publish", nil, "allow publishing and enqueuing to `CHANNEL[=SCOPE]` (repeatable)")
	f.StringArrayVar(&o.seal, "seal", nil, "allow sealing `CHANNEL[=SCOPE]` (repeatable)")
	f.StringArrayVar(&o.work, "work", nil, "allow claiming and completing the tasks of `CHANNEL[=GROUP]` (repeatable)")
	f.BoolVar(&o.admin, "admin", false, "allow closing streams and managing policies and tasks")
	f.StringVar(&o.subject, "subject", "", "value of the \"sub\" claim")
	f.StringVar(&o.issuer, "jwt-issuer", "", "value of the \"iss\" claim")
	f.StringVar(&o.audience, "jwt-audience", "", "value of the \"aud\" claim")
	f.DurationVar(&o.expiresIn, "expires-in", time.Hour, "token lifetime")
	f.IntVar(&o.quota.Subscriptions, "quota-subscriptions", 0, "raise the quota of subscriptions, including Server-Sent Events, to `N`")
	f.IntVar(&o.quota.Calls, "quota-calls", 0, "raise the quota of concurrent non-subscription calls to `N`")
	f.IntVar(&o.quota.PublishRate, "quota-publish-rate", 0, "raise the quota for publishing and enqueuing to `BYTES` per second")
	markCommandLineOnly(cmd, "subscribe", "publish", "seal", "work", "admin", "subject", "expires-in", "quota-subscriptions", "quota-calls", "quota-publish-rate")
	return cmd
}

func (o *tokenOptions) sign() (string, error) {
	if len(o.secretFiles) == 0 {
		return "", usagef("--jwt-secret-file is required; use the same file as the server")
	}
	if o.expiresIn < time.Second {
		return "", usagef("--expires-in must be at least 1s")
	}
	if min(o.quota.Subscriptions, o.quota.Calls, o.quota.PublishRate) < 0 {
		return "", usagef("--quota-subscriptions, --quota-calls and --quota-publish-rate must not be negative")
	}
	permissions := auth.Permissions{Admin: o.admin, Quota: o.quota}
	for _, grant := range []struct {
		flag     string
		patterns []string
		dest     *[]auth.Permission
	}{
		{"subscribe", o.subscribe, &permissions.Subscribe}, {"publish", o.publish, &permissions.Publish},
		{"seal", o.seal, &permissions.Seal}, {"work", o.work, &permissions.Work},
	} {
		var err error
		if *grant.dest, err = parsePermissions(grant.flag, grant.patterns); err != nil {
			return "", err
		}
	}
	var key auth.Key
	err := readKeyFile("jwt-secret-file", o.secretFiles[0], func(id string, text []byte) (err error) {
		key, err = auth.ParseSecret(id, text)
		return err
	})
	if err != nil {
		return "", err
	}
	return auth.Sign(key, auth.Grant{
		Subject: o.subject, Issuer: o.issuer, Audience: o.audience, Lifetime: o.expiresIn, Permissions: permissions,
	})
}

// parsePermissions parses flag values of the form CHANNEL[=SCOPE].
func parsePermissions(flag string, patterns []string) ([]auth.Permission, error) {
	var permissions []auth.Permission
	for _, pattern := range patterns {
		channel, scope, hasScope := strings.Cut(pattern, "=")
		if strings.Contains(scope, "=") {
			return nil, usagef("--%s %q is ambiguous because it contains more than one =; use a JWT library for such names", flag, pattern)
		}
		if !hasScope {
			scope = "*"
		}
		permissions = append(permissions, auth.Permission{Channel: channel, Scope: scope})
	}
	return permissions, nil
}
