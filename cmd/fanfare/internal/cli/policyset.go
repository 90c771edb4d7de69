package cli

import (
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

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
