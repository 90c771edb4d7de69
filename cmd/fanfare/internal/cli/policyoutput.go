package cli

import (
	"context"
	"fmt"
	"io"
	"strconv"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/term"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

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

func formatBacklog(n uint64) string {
	if n == backlog.MaxPositionValue {
		return "unlimited"
	}
	return strconv.FormatUint(n, 10)
}

func formatRetentionAge(d time.Duration) string {
	if d == 0 {
		return keywordAny
	}
	return formatDuration(d)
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
