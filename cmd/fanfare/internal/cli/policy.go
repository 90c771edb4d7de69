package cli

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/fieldmaskpb"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service"
)

func (p *program) policyCommand() *cobra.Command {
	list := p.policyListCommand()
	cmd := &cobra.Command{
		Use:   "policy",
		Short: "Show and change retention policies",
		Long: `A policy sets retention limits for one channel, for all channels that start with
a prefix, or for every channel (the default policy). There are three limits:

  backlog            number of frames kept for replay per stream
  retention-age      maximum age of those frames ("any" means no age limit)
  stream-retention   how long a closed, sealed or empty stream is kept

If a channel's own policy does not set a limit, the channel inherits that limit.
Fanfare looks first at the matching prefix policies (longest prefix first), then
at the default policy, and finally uses a built-in value.

A channel's own policy can also set feed-backlog, which enables the channel's
feed: one stream with a copy of the durable frames of all its scopes.

Without a subcommand, list all policies. Inherited limits are in parentheses.`,
		Example: `  fanfare policy
  fanfare policy get chat/messages                               # effective limits
  fanfare policy set chat/messages --backlog 5000 --retention-age 7d
  fanfare policy set metrics/ --prefix --backlog 0               # all channels under metrics/
  fanfare policy set --default --stream-retention 30d
  fanfare policy remove metrics/ --prefix`,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 {
				return unknownSubcommand(cmd, args[0])
			}
			return nil
		},
		RunE: list.RunE,
	}
	cmd.Flags().AddFlagSet(list.Flags())
	cmd.SetFlagErrorFunc(func(c *cobra.Command, err error) error {
		// A misspelled subcommand makes its flags unknown too. Report the subcommand, which is
		// the likely mistake.
		if args := c.Flags().Args(); c == cmd && len(args) > 0 {
			return unknownSubcommand(cmd, args[0])
		}
		return err
	})
	cmd.AddCommand(list, p.policyGetCommand(), p.policySetCommand(), p.policyRemoveCommand())
	return cmd
}

func unknownSubcommand(cmd *cobra.Command, word string) error {
	return fmt.Errorf("unknown command %q for %q", word, cmd.CommandPath())
}

func (p *program) policyListCommand() *cobra.Command {
	var c connection
	var asJSON bool
	cmd := &cobra.Command{
		Use:   "list",
		Short: "List all policies",
		Long: `List the built-in limits and all policies, sorted by channel in byte order.
Inherited limits are in parentheses.

With --json, inherited limits are null, a retention age of 0 means unlimited, and
"effective" holds the limits that apply after inheritance.`,
		Example: `  fanfare policy list
  fanfare policy list --json | jq -r 'select(.prefix) | .channel'`,
		Args: requireNoArgs,
		RunE: withFailureExitCode(func(cmd *cobra.Command, _ []string) error {
			response, err := c.listPolicies(cmd.Context())
			if err != nil {
				return err
			}
			return p.writeOutput(func(out io.Writer) error { return printPolicies(out, p.display(p.stdout), asJSON, response) })
		}),
	}
	c.addFlags(cmd)
	c.addTimeoutFlag(cmd, defaultTimeout, "request timeout")
	cmd.Flags().BoolVar(&asJSON, "json", false, "print one JSON object per policy")
	return cmd
}

func (c *connection) listPolicies(ctx context.Context) (response *fanfarev1.ListPoliciesResponse, err error) {
	err = c.call(ctx, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		response, err = fanfarev1.NewFanfareServiceClient(conn).ListPolicies(ctx, &fanfarev1.ListPoliciesRequest{})
		return err
	})
	return response, err
}

// policyTarget identifies a policy. The default policy has an empty prefix.
type policyTarget struct {
	channel string
	prefix  bool
}

func (t policyTarget) kind() string {
	switch {
	case !t.prefix:
		return "channel"
	case t.channel == "":
		return "default"
	default:
		return "prefix"
	}
}

// policyOptions are the flags shared by policy get, set and remove.
type policyOptions struct {
	connection
	prefix, useDefault bool
	json               bool
}

func (o *policyOptions) addFlags(cmd *cobra.Command) {
	o.connection.addFlags(cmd)
	o.addTimeoutFlag(cmd, defaultTimeout, "timeout for each request")
	f := cmd.Flags()
	f.BoolVar(&o.prefix, "prefix", false, "treat CHANNEL as a prefix")
	f.BoolVar(&o.useDefault, "default", false, "select the default policy instead of a CHANNEL")
	f.BoolVar(&o.json, "json", false, "print a JSON object")
	markCommandLineOnly(cmd, "prefix", "default")
}

// target returns the policy selected by the arguments and flags.
func (o *policyOptions) target(args []string) (policyTarget, error) {
	switch {
	case o.useDefault && len(args) == 0:
		return policyTarget{prefix: true}, nil
	case o.useDefault:
		return policyTarget{}, usagef("--default cannot be used with a CHANNEL, got %q", args[0])
	case len(args) != 1:
		return policyTarget{}, usagef("expected one CHANNEL or --default, got %s", pluralize(len(args), "argument"))
	case o.prefix && args[0] == "": // probably an unset shell variable
		return policyTarget{}, usagef("the prefix is empty; to select every channel, use --default")
	}
	t := policyTarget{args[0], o.prefix}
	return t, checkPolicy(backlog.Policy{Channel: t.channel, Prefix: t.prefix})
}

func checkPolicy(p backlog.Policy) error {
	return usageErrorFromLimitError(p.Validate(), map[string]string{
		"backlog": "backlog", "retention_age": "retention-age", "stream_retention": "stream-retention", "feed_backlog": "feed-backlog",
	})
}

func (p *program) policyGetCommand() *cobra.Command {
	var o policyOptions
	cmd := &cobra.Command{
		Use:   "get CHANNEL",
		Short: "Show a channel's policy and effective limits",
		Long: `Show the limits set for a channel, the effective limits after inheritance, and the
policy that each limit comes from. The channel does not need a policy of its own.

With --prefix, show the limits for channels that start with CHANNEL and have no
more specific policy.`,
		Example: `  fanfare policy get chat/messages
  fanfare policy get chat/ --prefix
  fanfare policy get --default
  fanfare policy get chat/messages --json | jq .effective.backlog`,
		RunE: withFailureExitCode(func(cmd *cobra.Command, args []string) error {
			target, err := o.target(args)
			if err != nil {
				return err
			}
			return p.printPolicy(cmd.Context(), &o, target)
		}),
	}
	o.addFlags(cmd)
	return cmd
}

// fetchPolicies fetches all policies from the server.
func (o *policyOptions) fetchPolicies(ctx context.Context) (policySet, error) {
	response, err := o.listPolicies(ctx)
	return decodePolicySet(response), err
}

// updatePolicy changes the limits named in mask and prints the resulting policy.
func (p *program) updatePolicy(ctx context.Context, o *policyOptions, policy backlog.Policy, mask ...string) error {
	request := &fanfarev1.SetPolicyRequest{Policy: service.EncodePolicy(policy), UpdateMask: &fieldmaskpb.FieldMask{Paths: mask}}
	err := o.call(ctx, func(ctx context.Context, conn *grpc.ClientConn) error {
		_, err := fanfarev1.NewFanfareServiceClient(conn).SetPolicy(ctx, request)
		return err
	})
	if err != nil {
		return withRetryAdvice(err, "the policy may have been changed; it is safe to retry")
	}
	if err := p.printPolicy(ctx, o, policyTarget{policy.Channel, policy.Prefix}); err != nil {
		return fmt.Errorf("%w; the policy was changed", err)
	}
	return nil
}

func (p *program) policySetCommand() *cobra.Command {
	var o policyOptions
	var limits limitFlags
	cmd := &cobra.Command{
		Use:   "set CHANNEL",
		Short: "Change the limits of a policy",
		Long: `Change the limits given by the flags and show the resulting policy. Other limits
stay unchanged. The value "inherit" unsets a limit, so that a more general policy
applies. A policy is removed once all of its limits are unset.

Changes apply to existing streams immediately. Frames outside the new limits are
deleted soon afterward, and raising a limit does not restore them.`,
		Example: `  fanfare policy set chat/messages --backlog 5000
  fanfare policy set chat/messages --retention-age 7d            # the backlog stays 5000
  fanfare policy set chat/messages --backlog inherit
  fanfare policy set chat/messages --feed-backlog 100000
  fanfare policy set audit/ --prefix --backlog 1000000 --retention-age any --stream-retention 365d
  fanfare policy set --default --retention-age 24h`,
		RunE: withFailureExitCode(func(cmd *cobra.Command, args []string) error {
			target, err := o.target(args)
			if err != nil {
				return err
			}
			policy, mask, err := limits.parse(cmd, target)
			if err != nil {
				return err
			}
			if strings.HasSuffix(target.channel, "*") {
				fmt.Fprintln(p.stderr, `warning: "*" is not a wildcard; --prefix selects several channels, but each feed must be enabled separately`)
			} else if strings.HasSuffix(target.channel, "/") && !target.prefix {
				fmt.Fprintf(p.stderr, "warning: this policy is only for the channel named %q; for all channels that start with it, use --prefix\n", target.channel)
			}
			return p.updatePolicy(cmd.Context(), &o, policy, mask...)
		}),
	}
	o.addFlags(cmd)
	limits.addFlags(cmd)
	return cmd
}

func (p *program) policyRemoveCommand() *cobra.Command {
	var o policyOptions
	cmd := &cobra.Command{
		Use:   "remove CHANNEL",
		Short: "Remove a policy",
		Long: `Remove a policy and show the limits that are now inherited. Removing the default
policy restores the built-in limits. Removing a channel's policy disables its feed.
Removing a policy that does not exist is not an error.`,
		Example: `  fanfare policy remove chat/messages
  fanfare policy remove metrics/ --prefix
  fanfare policy remove --default`,
		RunE: withFailureExitCode(func(cmd *cobra.Command, args []string) error {
			target, err := o.target(args)
			if err != nil {
				return err
			}
			allPolicies, err := o.fetchPolicies(cmd.Context())
			if err != nil {
				return err
			}
			if before := allPolicies.policy(target); !before.HasBounds() {
				fmt.Fprintln(p.stderr, "policy does not exist")
			}
			return p.updatePolicy(cmd.Context(), &o, backlog.Policy{Channel: target.channel, Prefix: target.prefix}, "*")
		}),
	}
	o.addFlags(cmd)
	return cmd
}
