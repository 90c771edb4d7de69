package cli

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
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

	"github.com/fanfare-io/fanfare/backlog/textfile"
	"github.com/fanfare-io/fanfare/backlog/weborigin"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/auth"
)

// authOptions are the JWT verification flags of the serve and edge commands.
type authOptions struct {
	secretFiles      []string
	envSecret        string // FANFARE_JWT_SECRET, unless it is ignored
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
	f.StringArrayVar(&o.secretFiles, "jwt-secret-file", nil, "require JWTs signed with the HMAC secret in a file, given as `[KID=]PATH` where KID is an optional key ID (repeatable); alternatively, set "+secretVariable+" to the secret")
	f.StringArrayVar(&o.publicKeyFiles, "jwt-public-key-file", nil, "require JWTs verified by a PEM public key in a file, given as `[KID=]PATH` where KID is an optional key ID (repeatable)")
	f.StringVar(&o.jwksURL, "jwt-jwks-url", "", "require JWTs verified by the JSON Web Key Set at `URL`, which must use https unless the host is a loopback address; needs --jwt-audience or --jwt-issuer")
	f.StringVar(&o.issuer, "jwt-issuer", "", "accept only JWTs with this \"iss\" claim (default: not checked)")
	f.StringVar(&o.audience, "jwt-audience", "", "accept only JWTs with this \"aud\" claim (default: not checked)")
	f.StringVar(&o.permissionsClaim, "jwt-permissions-claim", "", "read permissions from this JWT `CLAIM`: a claim name, or a JSON Pointer such as /app_metadata/fanfare (default: fanfare)")
	f.StringVar(&o.rulesFile, "jwt-rules-file", "", "grant additional permissions to valid JWTs according to the JSON rules at `PATH`")
	f.DurationVar(&o.leeway, "jwt-leeway", 30*time.Second, "allowed clock skew when validating JWTs")
}

// configured reports whether authentication is enabled.
func (o *authOptions) configured() bool {
	return o.envSecret != "" || len(o.secretFiles) > 0 || len(o.publicKeyFiles) > 0 || o.jwksURL != ""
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
		if !isSecureURL(o.jwksURL) {
			// Do not echo the URL, which may contain a password.
			return usagef("--jwt-jwks-url must be an https:// URL, or an http:// URL on a loopback address")
		}
		if o.issuer == "" && o.audience == "" {
			return usagef("--jwt-jwks-url requires --jwt-audience or --jwt-issuer, because a provider can sign other applications' tokens with the same keys")
		}
	}
	return cmp.Or(o.loadKeys(), o.loadRules())
}

func (o *authOptions) loadKeys() error {
	o.keys = nil
	if o.envSecret != "" {
		key, err := parseEnvSecret(o.envSecret)
		if err != nil {
			return err
		}
		o.keys = append(o.keys, key)
	}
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
	return nil
}

// secretVariable holds an HMAC secret, for platforms that cannot mount a file. It has no flag,
// because other users can see command-line arguments.
const secretVariable = environmentPrefix + "JWT_SECRET"

// envSecret returns the value of secretVariable. If the command has another key, it warns and
// returns "", so that a stray variable never adds to the keys that a server trusts.
func (p *program) envSecret(cmd *cobra.Command, hasOtherKey bool) string {
	secret := p.env[secretVariable]
	if secret != "" && hasOtherKey {
		p.warn(cmd, "warning: "+secretVariable+" is ignored, because another key is configured")
		return ""
	}
	return secret
}

// parseEnvSecret returns the key in secretVariable. It refuses values that were meant for another
// setting, because anyone could guess them and sign tokens.
func parseEnvSecret(secret string) (auth.Key, error) {
	switch {
	case refersToKey(secret):
		return auth.Key{}, usagef("%s takes the secret itself, but holds a path, a URL or an unexpanded expression; use %s for a path, or generate a secret with openssl rand -hex 32", secretVariable, envVarName("jwt-secret-file"))
	case strings.Contains(secret, "-----BEGIN "):
		return auth.Key{}, usagef("%s takes an HMAC secret, but holds PEM data; use --jwt-public-key-file for a public key", secretVariable)
	}
	key, err := auth.ParseSecret("", []byte(secret))
	if err != nil {
		return key, usagef("%s: %v", secretVariable, err)
	}
	return key, nil
}

// referencePattern matches common ways to refer to a secret: a URL, a reference of AWS or Azure, a
// relative path, and unexpanded shell or template syntax. No pattern can catch every guessable value.
var referencePattern = regexp.MustCompile(`^([a-z0-9]+://|arn:|@Microsoft\.|(~|\.\.?)/|\$[A-Z_]{3}[A-Z0-9_]*(/|$)|\$\(.*\)$|\$\{.*\}|\{.*\}$|` + "`.*`$)")

// refersToKey reports whether a line of value says where a key is, with or without "KID=".
func refersToKey(value string) bool {
	for line := range strings.Lines(value) {
		line = strings.Trim(line, "\"' \t\r\n") // "docker run --env-file" keeps quotes
		_, afterID := splitKeyFile(line)
		if isLocalPath(line) || isLocalPath(afterID) || referencePattern.MatchString(afterID) {
			return true
		}
	}
	return false
}

// topDirectoryPattern matches the start of an absolute path, such as "/run/".
var topDirectoryPattern = regexp.MustCompile(`^/[^/]+/`)

// isLocalPath is like isPath, but also accepts any absolute path whose first directory exists.
// Fewer than one in ten million random Base64 secrets start like that.
func isLocalPath(path string) bool {
	_, err := os.Lstat(topDirectoryPattern.FindString(path))
	return err == nil || isPath(path)
}

func (o *authOptions) loadRules() error {
	if o.rulesFile == "" {
		return nil
	}
	text, err := textfile.Read(o.rulesFile)
	if err == nil {
		o.rules, err = auth.ParseRules(text)
	}
	if err != nil {
		return usagef("--jwt-rules-file %s: %v", o.rulesFile, err)
	}
	return nil
}

const (
	maxLeeway   = time.Hour
	jwtKeyFlags = "--jwt-secret-file, --jwt-public-key-file or --jwt-jwks-url"
)

// keyFilePattern matches KID=PATH, where KID is a key ID.
var keyFilePattern = regexp.MustCompile(`^([A-Za-z0-9._-]+)=(.+)$`)

// splitKeyFile splits a value of the form [KID=]PATH.
func splitKeyFile(value string) (id, path string) {
	if m := keyFilePattern.FindStringSubmatch(value); m != nil {
		return m[1], m[2]
	}
	return "", value
}

// readKeyFile reads the file named by a [KID=]PATH flag value and passes it to parse, undecoded.
func readKeyFile(flag, value string, parse func(id string, text []byte) error) error {
	id, path := splitKeyFile(value)
	if err := checkSecretPath(flag, value, path); err != nil {
		return usagef("%v", err)
	}
	text, err := textfile.ReadBytes(path)
	if err == nil {
		err = parse(id, text)
	}
	if err != nil {
		return usagef("--%s %s: %v", flag, path, err)
	}
	return nil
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
		return "", cmp.Or(checkSecretPath(tokenFileFlag, t.file, t.file), fmt.Errorf("--%s %s: %w", tokenFileFlag, t.file, errors.Unwrap(err)))
	}
	state := fileState{info.ModTime(), info.Size()}
	if t.cached != "" && state == t.cachedState {
		return t.cached, nil
	}
	text, err := textfile.Read(t.file)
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
		return "", fmt.Errorf("invalid token in %s: must be one line of printable ASCII without spaces", source)
	}
	if len(token) > auth.MaxTokenBytes { // the server could not even read a much longer header
		return "", fmt.Errorf("%s: %w", source, &auth.TooLongError{Bytes: len(token)})
	}
	return token, nil
}

// isSecureURL reports whether text is an https:// URL, or an http:// URL on a loopback address.
func isSecureURL(text string) bool {
	u, err := url.Parse(text)
	if err != nil || u.Host == "" {
		return false
	}
	return u.Scheme == "https" || (u.Scheme == "http" && weborigin.IsLoopbackHost(u.Hostname()))
}
