package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/fieldmaskpb"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/term"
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

func printPolicies(out io.Writer, d term.Display, asJSON bool, response *fanfarev1.ListPoliciesResponse) error {
	allPolicies := decodePolicySet(response)
	if asJSON {
		lines := d.JSONEncoder(out)
		for _, policy := range allPolicies.policies {
			if err := lines.Encode(newPolicyJSON(policy, allPolicies.effectiveLimits(policyTarget{policy.Channel, policy.Prefix}))); err != nil {
				return err
			}
		}
		return nil
	}
	t := term.NewTable(out, d, term.Column{Title: "APPLIES TO"}, term.Column{Title: "CHANNEL"},
		term.Column{Title: "BACKLOG", Numeric: true}, term.Column{Title: "RETENTION AGE", Numeric: true}, term.Column{Title: "STREAM RETENTION", Numeric: true},
		term.Column{Title: "FEED BACKLOG", Numeric: true})
	t.Row(policyRow("built-in", "", backlog.Policy{
		Backlog: &allPolicies.builtIn.Backlog, RetentionAge: &allPolicies.builtIn.RetentionAge, StreamRetention: &allPolicies.builtIn.StreamRetention,
	}, allPolicies.builtIn)...)
	for _, policy := range allPolicies.policies {
		target := policyTarget{policy.Channel, policy.Prefix}
		t.Row(policyRow(target.kind(), policy.Channel, policy, allPolicies.effectiveLimits(target))...)
	}
	return t.Flush()
}

func policyRow(kind, channel string, p backlog.Policy, b backlog.Bounds) []term.Cell {
	return []term.Cell{
		{Text: kind},
		{Text: channel},
		limitCell(p.Backlog != nil, formatBacklog(b.Backlog)),
		limitCell(p.RetentionAge != nil, formatRetentionAge(b.RetentionAge)),
		limitCell(p.StreamRetention != nil, formatDuration(b.StreamRetention)),
		feedCell(p.FeedBacklog),
	}
}

func feedCell(frames *uint64) term.Cell {
	if frames == nil {
		return term.Cell{Text: keywordOff, Style: term.Dim}
	}
	return term.Cell{Text: formatBacklog(*frames)}
}

func limitCell(isSet bool, text string) term.Cell {
	if isSet {
		return term.Cell{Text: text}
	}
	return term.Cell{Text: "(" + text + ")", Style: term.Dim}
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

// printPolicy fetches and prints the limits set for t, the effective limits and their sources.
func (p *program) printPolicy(ctx context.Context, o *policyOptions, t policyTarget) error {
	allPolicies, err := o.fetchPolicies(ctx)
	if err != nil {
		return err
	}
	d := p.display(p.stdout)
	policy := allPolicies.policy(t)
	b := allPolicies.effectiveLimits(t)
	sources := allPolicies.sources(t)
	return p.writeOutput(func(out io.Writer) error {
		if o.json {
			object := newPolicyJSON(policy, b)
			object.Source = newSourcesJSON(sources)
			return d.JSONEncoder(out).Encode(object)
		}
		rows := term.NewTable(out, d, term.Column{Title: "LIMIT"}, term.Column{Title: "SET", Numeric: true}, term.Column{Title: "EFFECTIVE", Numeric: true}, term.Column{Title: "SOURCE"})
		rows.Row(limitRow("backlog", formatLimit(policy.Backlog, formatBacklog), formatBacklog(b.Backlog), sources.backlog)...)
		rows.Row(limitRow("retention-age", formatLimit(policy.RetentionAge, formatRetentionAge), formatRetentionAge(b.RetentionAge), sources.retentionAge)...)
		rows.Row(limitRow("stream-retention", formatLimit(policy.StreamRetention, formatDuration), formatDuration(b.StreamRetention), sources.streamRetention)...)
		if frames := policy.FeedBacklog; frames != nil {
			rows.Row(limitRow("feed-backlog", formatBacklog(*frames), formatBacklog(*frames), &t)...)
		}
		return rows.Flush()
	})
}

func limitRow(name, configured, effective string, source limitSource) []term.Cell {
	style := term.Dim
	if configured != keywordInherit {
		style = nil
	}
	return []term.Cell{{Text: name}, {Text: configured, Style: style}, {Text: effective, Style: term.Success}, {Text: formatSource(source), Style: term.Dim}}
}

// formatLimit formats a limit in the syntax that "policy set" accepts.
func formatLimit[T uint64 | time.Duration](limit *T, format func(T) string) string {
	if limit == nil {
		return keywordInherit
	}
	return format(*limit)
}

// limitFlags are the limit flags of "policy set".
type limitFlags struct{ backlog, retentionAge, streamRetention, feedBacklog string }

func (l *limitFlags) addFlags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringVar(&l.backlog, "backlog", "", "keep the newest `N` frames of each stream for replay; 0 keeps none, and \"inherit\" uses the inherited limit")
	f.StringVar(&l.retentionAge, "retention-age", "", "delete frames older than `DURATION`, such as 90m or 7d; \"any\" means no age limit, and \"inherit\" uses the inherited limit")
	f.StringVar(&l.streamRetention, "stream-retention", "", "keep a closed, sealed or empty stream for `DURATION`; \"inherit\" uses the inherited limit")
	f.StringVar(&l.feedBacklog, "feed-backlog", "", "enable the channel's feed and keep its newest `N` frames for replay; \"off\" disables the feed and discards its frames")
	// FANFARE_BACKLOG configures fanfare serve and must not leak into policies.
	markCommandLineOnly(cmd, "backlog", "retention-age", "stream-retention", "feed-backlog")
}

// parse returns the limits given by the flags, and an update mask that names them.
func (l *limitFlags) parse(cmd *cobra.Command, t policyTarget) (policy backlog.Policy, mask []string, err error) {
	policy = backlog.Policy{Channel: t.channel, Prefix: t.prefix}
	f := cmd.Flags()
	if f.Changed("backlog") {
		mask = append(mask, backlog.FieldBacklog)
		if policy.Backlog, err = parseBacklog("backlog", l.backlog, keywordInherit); err != nil {
			return policy, nil, err
		}
	}
	if f.Changed("retention-age") {
		mask = append(mask, backlog.FieldRetentionAge)
		text := l.retentionAge
		if text == keywordAny {
			text = "0"
		}
		if policy.RetentionAge, err = parseDurationLimit("retention-age", text, `"any" or "inherit"`); err != nil {
			return policy, nil, err
		}
	}
	if f.Changed("stream-retention") {
		mask = append(mask, backlog.FieldStreamRetention)
		if policy.StreamRetention, err = parseDurationLimit("stream-retention", l.streamRetention, `or "inherit"`); err != nil {
			return policy, nil, err
		}
	}
	if f.Changed("feed-backlog") {
		mask = append(mask, backlog.FieldFeedBacklog)
		if policy.FeedBacklog, err = parseBacklog("feed-backlog", l.feedBacklog, keywordOff); err != nil {
			return policy, nil, err
		}
	}
	if len(mask) == 0 {
		return policy, nil, usagef("at least one of --backlog, --retention-age, --stream-retention and --feed-backlog is required")
	}
	return policy, mask, checkPolicy(policy)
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

// policySet holds all of a server's policies.
type policySet struct {
	policies []backlog.Policy
	// builtIn holds the server's fallback limits, which may differ from this binary's.
	builtIn backlog.Bounds
}

func decodePolicySet(response *fanfarev1.ListPoliciesResponse) policySet {
	s := policySet{builtIn: decodeBounds(response.GetBuiltIn())}
	for _, policy := range response.GetPolicies() {
		s.policies = append(s.policies, decodePolicy(policy))
	}
	return s
}

// policy returns t's policy, or a policy without limits if t has none.
func (s policySet) policy(t policyTarget) backlog.Policy {
	for _, p := range s.policies {
		if (policyTarget{p.Channel, p.Prefix}) == t {
			return p
		}
	}
	return backlog.Policy{Channel: t.channel, Prefix: t.prefix}
}

// effectiveLimits returns the limits that apply to t after inheritance.
func (s policySet) effectiveLimits(t policyTarget) backlog.Bounds {
	// Model the built-in limits as a second default policy. It comes last in the list, so a
	// default policy that the user configured takes precedence.
	fallback := backlog.Policy{Prefix: true, Backlog: &s.builtIn.Backlog, RetentionAge: &s.builtIn.RetentionAge, StreamRetention: &s.builtIn.StreamRetention}
	return backlog.BoundsOf(append(slices.Clip(s.policies), fallback), t.channel, t.prefix)
}

// limitSource is the policy that a limit comes from, or nil for a built-in limit.
type limitSource *policyTarget

type limitSources struct{ backlog, retentionAge, streamRetention limitSource }

// sources finds the policy that supplies each of t's effective limits.
func (s policySet) sources(t policyTarget) limitSources {
	if backlog.IsReserved(t.channel) { // it has built-in limits of its own and inherits nothing
		if s.policy(t).RetentionAge == nil {
			return limitSources{}
		}
		return limitSources{retentionAge: &t}
	}
	// effectiveLimits returns values, not the policies that they came from. To reuse its
	// inheritance rules, run it on a copy in which every limit is replaced with its policy's
	// index. Each resolved value is then the index of the policy that supplied it. The
	// built-in limits use the index after the last policy.
	count := len(s.policies)
	indexed := policySet{builtIn: backlog.Bounds{Backlog: uint64(count), RetentionAge: time.Duration(count), StreamRetention: time.Duration(count)}}
	for i, p := range s.policies {
		index := uint64(i)
		indexAsDuration := time.Duration(i)
		indexedPolicy := backlog.Policy{Channel: p.Channel, Prefix: p.Prefix}
		if p.Backlog != nil {
			indexedPolicy.Backlog = &index
		}
		if p.RetentionAge != nil {
			indexedPolicy.RetentionAge = &indexAsDuration
		}
		if p.StreamRetention != nil {
			indexedPolicy.StreamRetention = &indexAsDuration
		}
		indexed.policies = append(indexed.policies, indexedPolicy)
	}
	sourceAt := func(i int) limitSource {
		if i == count {
			return nil
		}
		return &policyTarget{s.policies[i].Channel, s.policies[i].Prefix}
	}
	indexes := indexed.effectiveLimits(t)
	return limitSources{sourceAt(int(indexes.Backlog)), sourceAt(int(indexes.RetentionAge)), sourceAt(int(indexes.StreamRetention))}
}

// formatSource returns `channel`, `prefix "NAME"`, `default` or `built-in`.
func formatSource(s limitSource) string {
	object := newSourceJSON(s)
	if object.AppliesTo == "prefix" {
		return fmt.Sprintf("prefix %q", object.Channel)
	}
	return object.AppliesTo
}

func newSourceJSON(s limitSource) sourceJSON {
	if s == nil {
		return sourceJSON{AppliesTo: "built-in"}
	}
	return sourceJSON{(*policyTarget)(s).kind(), s.channel}
}

func newSourcesJSON(s limitSources) *sourcesJSON {
	return &sourcesJSON{newSourceJSON(s.backlog), newSourceJSON(s.retentionAge), newSourceJSON(s.streamRetention)}
}

// Keywords accepted by the limit flags.
const (
	keywordInherit = "inherit"
	keywordAny     = "any"
	keywordOff     = "off"
)

const day = 24 * time.Hour

// parseBacklog parses a flag that holds a number of frames. It returns nil for unsetKeyword.
func parseBacklog(flag, text, unsetKeyword string) (*uint64, error) {
	if text == unsetKeyword {
		return nil, nil
	}
	n, err := strconv.ParseUint(text, 10, 64)
	if errors.Is(err, strconv.ErrRange) {
		return nil, usagef("--%s must be below 2^63", flag)
	}
	if err != nil {
		return nil, usagef("--%s must be a number of frames or %q, got %q", flag, unsetKeyword, text)
	}
	return &n, nil
}

// parseDurationLimit parses a duration flag. It returns nil for "inherit". keywordHint is
// used in the error message to list the words that the flag also accepts.
func parseDurationLimit(flag, text, keywordHint string) (*time.Duration, error) {
	if text == keywordInherit {
		return nil, nil
	}
	d, err := parseDuration(text)
	if err != nil {
		return nil, usagef("--%s must be a duration (such as 90m or 7d), %s, got %q", flag, keywordHint, text)
	}
	return &d, nil
}

// parseDuration extends time.ParseDuration with a leading number of 24-hour days, as in
// "7d" or "1d12h".
func parseDuration(text string) (time.Duration, error) {
	days, rest, found := strings.Cut(text, "d")
	if !found {
		return time.ParseDuration(text)
	}
	n, err := strconv.ParseInt(days, 10, 64)
	if err != nil {
		return 0, err
	}
	// Clamp to avoid overflow. A clamped value is still out of range, so validation rejects it.
	n = max(min(n, int64(backlog.MaxPolicyAge/day)+1), -1)
	d := time.Duration(n) * day
	if rest == "" {
		return d, nil
	}
	remainder, err := time.ParseDuration(rest)
	if err != nil || n < 0 || remainder < 0 || rest[0] == '+' {
		return 0, fmt.Errorf("invalid duration %q after the number of days", rest)
	}
	return d + min(remainder, backlog.MaxPolicyAge), nil
}

func formatBacklog(n uint64) string {
	if n == backlog.MaxPositionValue {
		return "unlimited"
	}
	return strconv.FormatUint(n, 10)
}

// formatDuration is the inverse of parseDuration. It omits trailing zero units: "7d",
// "36h", "1h30m".
func formatDuration(d time.Duration) string {
	if d != 0 && d%day == 0 {
		return strconv.FormatInt(int64(d/day), 10) + "d"
	}
	text := d.String()
	if strings.HasSuffix(text, "m0s") {
		text = strings.TrimSuffix(text, "0s")
	}
	if strings.HasSuffix(text, "h0m") {
		text = strings.TrimSuffix(text, "0m")
	}
	return text
}

func formatRetentionAge(d time.Duration) string {
	if d == 0 {
		return keywordAny
	}
	return formatDuration(d)
}

func decodePolicy(p *fanfarev1.Policy) backlog.Policy {
	if p == nil {
		return backlog.Policy{}
	}
	return backlog.Policy{
		Channel:         p.GetChannel(),
		Prefix:          p.GetPrefix(),
		Backlog:         p.Backlog,
		RetentionAge:    decodeDuration(p.GetRetentionAge()),
		StreamRetention: decodeDuration(p.GetStreamRetention()),
		FeedBacklog:     p.FeedBacklog,
	}
}

func decodeDuration(d *durationpb.Duration) *time.Duration {
	if d == nil {
		return nil
	}
	value := d.AsDuration()
	return &value
}

func decodeBounds(b *fanfarev1.Bounds) backlog.Bounds {
	return backlog.Bounds{
		Backlog:         b.GetBacklog(),
		RetentionAge:    b.GetRetentionAge().AsDuration(),
		StreamRetention: b.GetStreamRetention().AsDuration(),
	}
}

// Output of policy --json. A null limit is inherited, and a retention age of 0 is
// unlimited.
type (
	policyJSON struct {
		Channel string `json:"channel"`
		Prefix  bool   `json:"prefix"`
		configuredJSON
		Effective effectiveJSON `json:"effective"`
		// Source is omitted by "policy list".
		Source *sourcesJSON `json:"source,omitempty"`
	}
	configuredJSON struct {
		Backlog         *uint64  `json:"backlog"`
		RetentionAge    *float64 `json:"retention_age_seconds"`
		StreamRetention *float64 `json:"stream_retention_seconds"`
		FeedBacklog     *uint64  `json:"feed_backlog,omitempty"`
	}
	effectiveJSON struct {
		Backlog         uint64  `json:"backlog"`
		RetentionAge    float64 `json:"retention_age_seconds"`
		StreamRetention float64 `json:"stream_retention_seconds"`
	}
	sourcesJSON struct {
		Backlog         sourceJSON `json:"backlog"`
		RetentionAge    sourceJSON `json:"retention_age_seconds"`
		StreamRetention sourceJSON `json:"stream_retention_seconds"`
	}
	sourceJSON struct {
		// AppliesTo is "channel", "prefix", "default" or "built-in".
		AppliesTo string `json:"applies_to"`
		// Channel is the channel name or prefix.
		Channel string `json:"channel,omitempty"`
	}
)

func newPolicyJSON(p backlog.Policy, b backlog.Bounds) policyJSON {
	return policyJSON{
		Channel:        p.Channel,
		Prefix:         p.Prefix,
		configuredJSON: configuredJSON{p.Backlog, optionalSeconds(p.RetentionAge), optionalSeconds(p.StreamRetention), p.FeedBacklog},
		Effective:      effectiveJSON{b.Backlog, b.RetentionAge.Seconds(), b.StreamRetention.Seconds()},
	}
}

func optionalSeconds(d *time.Duration) *float64 {
	if d == nil {
		return nil
	}
	s := d.Seconds()
	return &s
}
