package service

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// GetPolicy implements FanfareService.
func (s *Server) GetPolicy(ctx context.Context, req *fanfarev1.GetPolicyRequest) (*fanfarev1.GetPolicyResponse, error) {
	policy, err := parsePolicy(&fanfarev1.Policy{Channel: req.GetChannel(), Prefix: req.GetPrefix()})
	if err != nil {
		return nil, toRPCError(err)
	}
	policies, err := s.store.Policies(ctx)
	if err != nil {
		return nil, toReadError(err)
	}
	for _, p := range policies {
		if p.Channel == policy.Channel && p.Prefix == policy.Prefix {
			policy = p
		}
	}
	return &fanfarev1.GetPolicyResponse{
		Policy:    EncodePolicy(policy),
		Effective: boundsProto(backlog.BoundsOf(policies, policy.Channel, policy.Prefix)),
	}, nil
}

// ListPolicies implements FanfareService.
func (s *Server) ListPolicies(ctx context.Context, _ *fanfarev1.ListPoliciesRequest) (*fanfarev1.ListPoliciesResponse, error) {
	policies, err := s.store.Policies(ctx)
	if err != nil {
		return nil, toReadError(err)
	}
	response := &fanfarev1.ListPoliciesResponse{
		Policies: make([]*fanfarev1.Policy, len(policies)),
		BuiltIn:  boundsProto(backlog.DefaultBounds),
	}
	for i, p := range policies {
		response.Policies[i] = EncodePolicy(p)
	}
	return response, nil
}

// SetPolicy implements FanfareService.
func (s *Server) SetPolicy(ctx context.Context, req *fanfarev1.SetPolicyRequest) (*fanfarev1.SetPolicyResponse, error) {
	if req.GetPolicy() == nil {
		return nil, toRPCError(&backlog.LimitError{Field: "policy", Message: "must be set"})
	}
	policy, err := parsePolicy(req.GetPolicy())
	if err != nil {
		return nil, toRPCError(prefixField("policy", err))
	}
	policy, reset, err := applyUpdateMask(policy, req.GetUpdateMask().GetPaths())
	if err != nil {
		return nil, toRPCError(err)
	}
	if err := s.store.SetPolicy(ctx, policy, reset...); err != nil {
		return nil, toPolicyError(err)
	}
	// A policy can delete frames permanently, so log every change for auditing.
	s.logger.InfoContext(ctx, "policy set", append(policyAttrs(policy), slog.Any("update_mask", reset))...)
	policies, err := s.store.Policies(ctx)
	if err != nil {
		// The policy has already been stored. Report an unknown outcome, because UNAVAILABLE
		// would tell the client that nothing was stored.
		return nil, toPolicyError(fmt.Errorf("%w: read policies after update: %w", backlog.ErrOutcomeUnknown, err))
	}
	return &fanfarev1.SetPolicyResponse{
		Effective: boundsProto(backlog.BoundsOf(policies, policy.Channel, policy.Prefix)),
	}, nil
}

// applyUpdateMask returns p without the bounds that the mask leaves out, and the bounds to
// clear before storing it. It follows https://google.aip.dev/134.
func applyUpdateMask(p backlog.Policy, paths []string) (_ backlog.Policy, reset []string, _ error) {
	switch {
	case len(paths) == 0 && !p.HasBounds():
		return p, nil, &backlog.LimitError{Field: "update_mask", Message: `must name the limits to clear if the policy sets none; "*" removes the policy`}
	case len(paths) == 0:
		return p, nil, nil
	case slices.Equal(paths, []string{"*"}):
		return p, backlog.PolicyFields, nil
	}
	for _, path := range paths {
		if !slices.Contains(backlog.PolicyFields, path) {
			return p, nil, &backlog.LimitError{Field: "update_mask", Message: fmt.Sprintf(`has the path %.64q; use any of %q, or only "*"`, path, backlog.PolicyFields)}
		}
	}
	for _, field := range backlog.PolicyFields {
		if slices.Contains(paths, field) {
			reset = append(reset, field)
		} else {
			p = p.Without(field)
		}
	}
	return p, reset, nil
}

func toPolicyError(err error) *rpcError {
	return toRPCError(err).withMessageIfReason(fanfarev1.ErrorReason_ERROR_REASON_OUTCOME_UNKNOWN,
		"outcome unknown: the policy may or may not have been set; setting it again is safe")
}

// parsePolicy converts and validates a policy. Errors are *backlog.LimitError.
func parsePolicy(p *fanfarev1.Policy) (backlog.Policy, error) {
	if err := checkUTF8(textField{"channel", p.GetChannel()}); err != nil {
		return backlog.Policy{}, err
	}
	age, err := parseDuration("retention_age", p.GetRetentionAge())
	if err != nil {
		return backlog.Policy{}, err
	}
	retention, err := parseDuration("stream_retention", p.GetStreamRetention())
	if err != nil {
		return backlog.Policy{}, err
	}
	policy := backlog.Policy{
		Channel:         p.GetChannel(),
		Prefix:          p.GetPrefix(),
		Backlog:         p.Backlog,
		RetentionAge:    age,
		StreamRetention: retention,
		FeedBacklog:     p.FeedBacklog,
	}
	return policy, policy.Validate()
}

// parseDuration returns nil if d is unset. A value too large for time.Duration is clamped
// to that type's range, and policy validation rejects it later.
func parseDuration(field string, d *durationpb.Duration) (*time.Duration, error) {
	if d == nil {
		return nil, nil
	}
	const nanosPerSecond = int32(time.Second)
	seconds, nanos := d.GetSeconds(), d.GetNanos()
	signsDiffer := (seconds > 0 && nanos < 0) || (seconds < 0 && nanos > 0)
	if nanos <= -nanosPerSecond || nanos >= nanosPerSecond || signsDiffer {
		return nil, &backlog.LimitError{Field: field, Message: "must have nanos below one second and with the same sign as seconds"}
	}
	value := d.AsDuration()
	return &value, nil
}

// EncodePolicy converts a policy to its protobuf form. Nil limits are left unset.
func EncodePolicy(p backlog.Policy) *fanfarev1.Policy {
	return &fanfarev1.Policy{
		Channel:         p.Channel,
		Prefix:          p.Prefix,
		Backlog:         p.Backlog,
		RetentionAge:    durationProto(p.RetentionAge),
		StreamRetention: durationProto(p.StreamRetention),
		FeedBacklog:     p.FeedBacklog,
	}
}

func durationProto(d *time.Duration) *durationpb.Duration {
	if d == nil {
		return nil
	}
	return durationpb.New(*d)
}

func boundsProto(b backlog.Bounds) *fanfarev1.Bounds {
	return &fanfarev1.Bounds{
		Backlog:         b.Backlog,
		RetentionAge:    durationpb.New(b.RetentionAge),
		StreamRetention: durationpb.New(b.StreamRetention),
	}
}

// policyAttrs returns a policy's log attributes, omitting unset limits.
func policyAttrs(p backlog.Policy) []any {
	attrs := []any{slog.String("channel", p.Channel), slog.Bool("prefix", p.Prefix)}
	if p.Backlog != nil {
		attrs = append(attrs, slog.Uint64("backlog", *p.Backlog))
	}
	if p.RetentionAge != nil {
		attrs = append(attrs, slog.Duration("retention_age", *p.RetentionAge))
	}
	if p.StreamRetention != nil {
		attrs = append(attrs, slog.Duration("stream_retention", *p.StreamRetention))
	}
	if p.FeedBacklog != nil {
		attrs = append(attrs, slog.Uint64("feed_backlog", *p.FeedBacklog))
	}
	return attrs
}
