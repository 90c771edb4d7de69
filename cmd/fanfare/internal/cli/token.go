package cli

import (
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/fanfare-io/fanfare/service/app"
	"github.com/fanfare-io/fanfare/service/auth"
)

// tokenOptions are the flags of fanfare token.
type tokenOptions struct {
	secretFiles              []string
	envSecret                string // FANFARE_JWT_SECRET, unless it is ignored
	subscribe, publish, seal []string
	enqueue, work            []string
	admin                    bool
	ephemeral, presence      []string
	edge                     bool
	subject                  string
	issuer, audience         string
	expiresIn                time.Duration
	quota                    app.Quota
}

func (p *program) tokenCommand() *cobra.Command {
	var o tokenOptions
	cmd := &cobra.Command{
		Use:   "token",
		Short: "Sign a JWT for development and testing",
		Long: `Sign a JWT and print it. Pass the same --jwt-secret-file that the server uses.
The token grants the permissions given by the flags until it expires. In
production, issue tokens with the same claims from your own identity service.

--subscribe, --publish, --ephemeral, --presence and --seal accept CHANNEL=SCOPE,
or CHANNEL for all scopes. For tasks, --enqueue and --work accept CHANNEL=GROUP
in the same way. A trailing "*" matches any suffix. Names in these flags cannot
contain "=".

Start the subject of a backend or an edge with a prefix that no user can have,
such as "service:". Otherwise, revoking a user of the same name stops the service.`,
		Example: `  head -c 32 /dev/urandom | base64 > secret
  fanfare serve --jwt-secret-file secret
  fanfare token --jwt-secret-file secret --subscribe 'chat/*' --publish chat/messages=lobby > token
  fanfare publish chat/messages lobby --data hello --token-file token

  # For the web console, or to list streams. --admin implies no other permission:
  fanfare token --jwt-secret-file secret --admin --subscribe '*' --subscribe fanfare.feed --presence '*'

  # An edge (a relay for browsers) serves many users, so it needs higher quotas:
  fanfare token --jwt-secret-file secret --subject service:edge --edge --subscribe '*' --quota-subscriptions 50000 --expires-in 24h`,
		Args: requireNoArgs,
		RunE: withFailureExitCode(func(cmd *cobra.Command, _ []string) error {
			o.envSecret = p.envSecret(cmd, len(o.secretFiles) > 0)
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
	f.StringArrayVar(&o.secretFiles, "jwt-secret-file", nil, "sign with the HMAC secret in a file, given as `[KID=]PATH` where KID is an optional key ID; if repeated, only the first file is used; alternatively, set "+secretVariable+" to the secret")
	f.StringArrayVar(&o.subscribe, "subscribe", nil, "allow subscribing to `CHANNEL[=SCOPE]` (repeatable)")
	f.StringArrayVar(&o.publish, "publish", nil, "allow publishing to `CHANNEL[=SCOPE]` (repeatable)")
	f.StringArrayVar(&o.ephemeral, "ephemeral", nil, "allow publishing only ephemeral frames to `CHANNEL[=SCOPE]` (repeatable)")
	f.StringArrayVar(&o.presence, "presence", nil, "allow joining and reading the members of `CHANNEL[=SCOPE]` (repeatable)")
	f.StringArrayVar(&o.seal, "seal", nil, "allow sealing `CHANNEL[=SCOPE]` (repeatable)")
	f.StringArrayVar(&o.enqueue, "enqueue", nil, "allow enqueuing tasks for `CHANNEL[=GROUP]` (repeatable)")
	f.StringArrayVar(&o.work, "work", nil, "allow claiming and completing the tasks of `CHANNEL[=GROUP]` (repeatable)")
	f.BoolVar(&o.admin, "admin", false, "allow closing streams and managing policies and tasks; listing streams needs --subscribe")
	f.BoolVar(&o.edge, "edge", false, "allow an edge to read revocations and report presence")
	f.StringVar(&o.subject, "subject", "", "value of the \"sub\" claim")
	f.StringVar(&o.issuer, "jwt-issuer", "", "value of the \"iss\" claim")
	f.StringVar(&o.audience, "jwt-audience", "", "value of the \"aud\" claim")
	f.DurationVar(&o.expiresIn, "expires-in", time.Hour, "token lifetime")
	f.IntVar(&o.quota.Subscriptions, "quota-subscriptions", 0, "raise the quota of subscriptions, including Server-Sent Events, to `N`")
	f.IntVar(&o.quota.Calls, "quota-calls", 0, "raise the quota of concurrent non-subscription calls to `N`")
	f.IntVar(&o.quota.PublishRate, "quota-publish-rate", 0, "raise the quota for publishing and enqueuing to `BYTES` per second")
	markCommandLineOnly(cmd, "subscribe", "publish", "ephemeral", "presence", "seal", "enqueue", "work", "admin", "edge", "subject", "expires-in", "quota-subscriptions", "quota-calls", "quota-publish-rate")
	return cmd
}

func (o *tokenOptions) sign() (string, error) {
	if len(o.secretFiles) == 0 && o.envSecret == "" {
		return "", usagef("--jwt-secret-file or %s is required; use the same secret as the server", secretVariable)
	}
	if o.expiresIn < time.Second {
		return "", usagef("--expires-in must be at least 1s")
	}
	if min(o.quota.Subscriptions, o.quota.Calls, o.quota.PublishRate) < 0 {
		return "", usagef("--quota-subscriptions, --quota-calls and --quota-publish-rate must not be negative")
	}
	permissions := auth.Permissions{Admin: o.admin, Edge: o.edge, Quota: o.quota}
	for _, grant := range []struct {
		flag     string
		patterns []string
		dest     *[]auth.Permission
	}{
		{"subscribe", o.subscribe, &permissions.Subscribe}, {"publish", o.publish, &permissions.Publish},
		{"ephemeral", o.ephemeral, &permissions.Ephemeral}, {"presence", o.presence, &permissions.Presence},
		{"seal", o.seal, &permissions.Seal}, {"enqueue", o.enqueue, &permissions.Enqueue}, {"work", o.work, &permissions.Work},
	} {
		var err error
		if *grant.dest, err = parsePermissions(grant.flag, grant.patterns); err != nil {
			return "", err
		}
	}
	key, err := o.loadKey()
	if err != nil {
		return "", err
	}
	return auth.Sign(key, auth.Grant{
		Subject: o.subject, Issuer: o.issuer, Audience: o.audience, Lifetime: o.expiresIn, Permissions: permissions,
	})
}

func (o *tokenOptions) loadKey() (key auth.Key, err error) {
	if o.envSecret != "" {
		return parseEnvSecret(o.envSecret)
	}
	err = readKeyFile("jwt-secret-file", o.secretFiles[0], func(id string, text []byte) (err error) {
		key, err = auth.ParseSecret(id, text)
		return err
	})
	return key, err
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
