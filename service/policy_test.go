package service

import (
	"math"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/fieldmaskpb"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/internal/hub"
)

// setPolicy replaces a policy, or removes it if p sets no limits.
func setPolicy(t *testing.T, s *Server, p *fanfarev1.Policy) *fanfarev1.Bounds {
	t.Helper()
	response, err := s.SetPolicy(t.Context(), &fanfarev1.SetPolicyRequest{Policy: p, UpdateMask: &fieldmaskpb.FieldMask{Paths: []string{"*"}}})
	require.NoError(t, err)
	return response.GetEffective()
}

var defaultBoundsProto = &fanfarev1.Bounds{
	Backlog:         1000,
	RetentionAge:    durationpb.New(0),
	StreamRetention: durationpb.New(7 * 24 * time.Hour),
}

func TestPolicy_SetGetList(t *testing.T) {
	t.Parallel()
	s := testServer(nil)
	get := func(channel string, prefix bool) *fanfarev1.GetPolicyResponse {
		t.Helper()
		response, err := s.GetPolicy(t.Context(), &fanfarev1.GetPolicyRequest{Channel: channel, Prefix: prefix})
		require.NoError(t, err)
		return response
	}
	list := func() *fanfarev1.ListPoliciesResponse {
		t.Helper()
		response, err := s.ListPolicies(t.Context(), &fanfarev1.ListPoliciesRequest{})
		require.NoError(t, err)
		return response
	}
	requireProtoEqual(t, &fanfarev1.GetPolicyResponse{Policy: &fanfarev1.Policy{Channel: "chat/x"}, Effective: defaultBoundsProto}, get("chat/x", false))
	requireProtoEqual(t, &fanfarev1.ListPoliciesResponse{BuiltIn: defaultBoundsProto}, list())

	chat := &fanfarev1.Policy{Channel: "chat/", Prefix: true, RetentionAge: durationpb.New(time.Hour)}
	setPolicy(t, s, chat)
	exact := &fanfarev1.Policy{Channel: "chat/x", Backlog: proto.Uint64(5), StreamRetention: durationpb.New(time.Minute)}
	effective := &fanfarev1.Bounds{Backlog: 5, RetentionAge: durationpb.New(time.Hour), StreamRetention: durationpb.New(time.Minute)}
	requireProtoEqual(t, effective, setPolicy(t, s, exact))
	requireProtoEqual(t, &fanfarev1.GetPolicyResponse{Policy: exact, Effective: effective}, get("chat/x", false))

	// A prefix policy is distinct from an exact policy of the same name, and a limit of 0
	// is distinct from an unset limit.
	zeroLimits := &fanfarev1.Policy{Channel: "chat/x", Prefix: true, Backlog: proto.Uint64(0), RetentionAge: durationpb.New(0)}
	requireProtoEqual(t, &fanfarev1.Bounds{RetentionAge: durationpb.New(0), StreamRetention: defaultBoundsProto.StreamRetention}, setPolicy(t, s, zeroLimits))
	requireProtoEqual(t, &fanfarev1.ListPoliciesResponse{Policies: []*fanfarev1.Policy{chat, exact, zeroLimits}, BuiltIn: defaultBoundsProto}, list())

	// Setting no limits deletes the policy.
	requireProtoEqual(t, &fanfarev1.Bounds{Backlog: 1000, RetentionAge: chat.RetentionAge, StreamRetention: defaultBoundsProto.StreamRetention},
		setPolicy(t, s, &fanfarev1.Policy{Channel: "chat/x", Prefix: true}))
	require.Len(t, list().GetPolicies(), 2)

	// The empty prefix matches every channel.
	setPolicy(t, s, &fanfarev1.Policy{Prefix: true, Backlog: proto.Uint64(7)})
	require.EqualValues(t, 7, get("elsewhere", false).GetEffective().GetBacklog())
}

func TestPolicy_UpdateMask(t *testing.T) {
	t.Parallel()
	s := testServer(nil)
	frames, hour, minute := proto.Uint64(5000), durationpb.New(time.Hour), durationpb.New(time.Minute)
	set := func(p *fanfarev1.Policy, paths ...string) error {
		p.Channel = "c"
		_, err := s.SetPolicy(t.Context(), &fanfarev1.SetPolicyRequest{Policy: p, UpdateMask: &fieldmaskpb.FieldMask{Paths: paths}})
		return err
	}
	for _, step := range []struct {
		update *fanfarev1.Policy
		mask   string
		want   *fanfarev1.Policy
	}{
		{&fanfarev1.Policy{Backlog: frames}, "", &fanfarev1.Policy{Backlog: frames}},
		{&fanfarev1.Policy{RetentionAge: hour}, "", &fanfarev1.Policy{Backlog: frames, RetentionAge: hour}},
		{&fanfarev1.Policy{Backlog: proto.Uint64(1), StreamRetention: minute}, "stream_retention retention_age", &fanfarev1.Policy{Backlog: frames, StreamRetention: minute}},
		{&fanfarev1.Policy{RetentionAge: minute}, "*", &fanfarev1.Policy{RetentionAge: minute}},
	} {
		require.NoError(t, set(step.update, strings.Fields(step.mask)...))
		got, err := s.GetPolicy(t.Context(), &fanfarev1.GetPolicyRequest{Channel: "c"})
		require.NoError(t, err)
		step.want.Channel = "c"
		requireProtoEqual(t, step.want, got.GetPolicy())
	}
	for _, mask := range []string{"", "channel", "policy.backlog", "backlog *"} {
		requireInvalidField(t, set(&fanfarev1.Policy{}, strings.Fields(mask)...), "update_mask")
	}
}

func TestPolicy_Validation(t *testing.T) {
	t.Parallel()
	longName := strings.Repeat("x", 256)
	for name, test := range map[string]struct {
		policy *fanfarev1.Policy
		field  string
	}{
		"no policy":           {nil, "policy"},
		"no channel":          {&fanfarev1.Policy{}, "policy.channel"},
		"long channel":        {&fanfarev1.Policy{Channel: longName}, "policy.channel"},
		"long prefix":         {&fanfarev1.Policy{Channel: longName, Prefix: true}, "policy.channel"},
		"control character":   {&fanfarev1.Policy{Channel: "a\tb", Prefix: true}, "policy.channel"},
		"invalid UTF-8":       {&fanfarev1.Policy{Channel: grpcsend.InvalidText}, "policy.channel"},
		"backlog 2^63":        {&fanfarev1.Policy{Channel: "c", Backlog: proto.Uint64(1 << 63)}, "policy.backlog"},
		"negative age":        {&fanfarev1.Policy{Channel: "c", RetentionAge: durationpb.New(-time.Second)}, "policy.retention_age"},
		"age above 100 years": {&fanfarev1.Policy{Channel: "c", RetentionAge: durationpb.New(backlog.MaxPolicyAge + time.Microsecond)}, "policy.retention_age"},
		"age overflows":       {&fanfarev1.Policy{Channel: "c", RetentionAge: &durationpb.Duration{Seconds: math.MaxInt64}}, "policy.retention_age"},
		"age underflows":      {&fanfarev1.Policy{Channel: "c", RetentionAge: &durationpb.Duration{Seconds: math.MinInt64, Nanos: -1}}, "policy.retention_age"},
		"sub-microsecond age": {&fanfarev1.Policy{Channel: "c", RetentionAge: durationpb.New(time.Second + 1)}, "policy.retention_age"},
		"nanos out of range":  {&fanfarev1.Policy{Channel: "c", RetentionAge: &durationpb.Duration{Nanos: 1e9}}, "policy.retention_age"},
		"mixed signs":         {&fanfarev1.Policy{Channel: "c", RetentionAge: &durationpb.Duration{Seconds: 2, Nanos: -1e6}}, "policy.retention_age"},
		"retention 0":         {&fanfarev1.Policy{Channel: "c", StreamRetention: durationpb.New(0)}, "policy.stream_retention"},
		"negative retention":  {&fanfarev1.Policy{Channel: "c", StreamRetention: &durationpb.Duration{Nanos: -1000}}, "policy.stream_retention"},
		"retention too long":  {&fanfarev1.Policy{Channel: "c", StreamRetention: &durationpb.Duration{Seconds: 1 << 40}}, "policy.stream_retention"},
	} {
		t.Run(name, func(t *testing.T) {
			store := &fakeStore{}
			_, err := testServer(store).SetPolicy(t.Context(), &fanfarev1.SetPolicyRequest{Policy: test.policy})
			requireInvalidField(t, err, test.field)
			require.Empty(t, store.policies)
		})
	}
	for name, request := range map[string]*fanfarev1.GetPolicyRequest{
		"nil":           nil,
		"no channel":    {},
		"long channel":  {Channel: longName},
		"invalid UTF-8": {Channel: grpcsend.InvalidText, Prefix: true},
	} {
		t.Run("get, "+name, func(t *testing.T) {
			_, err := testServer(nil).GetPolicy(t.Context(), request)
			requireInvalidField(t, err, "channel")
		})
	}
	_, err := testServer(nil).SetPolicy(t.Context(), nil)
	requireInvalidField(t, err, "policy")
	// The maximum values are accepted.
	setPolicy(t, testServer(nil), &fanfarev1.Policy{
		Channel: longName[:255], Prefix: true, Backlog: proto.Uint64(math.MaxInt64),
		RetentionAge: durationpb.New(backlog.MaxPolicyAge), StreamRetention: durationpb.New(backlog.MaxPolicyAge),
	})
}

func TestPolicy_StoreErrors(t *testing.T) {
	t.Parallel()
	set := func(s *Server) error {
		_, err := s.SetPolicy(t.Context(), &fanfarev1.SetPolicyRequest{Policy: &fanfarev1.Policy{Channel: "c", Backlog: proto.Uint64(1)}})
		return err
	}
	for _, test := range []struct {
		err     error
		code    codes.Code
		message string
	}{
		{withDriverError(backlog.ErrUnavailable), codes.Unavailable, storeUnavailableMessage},
		{withDriverError(backlog.ErrDiskFull), codes.ResourceExhausted, backlog.ErrDiskFull.Error()},
		{backlog.ErrTooManyPolicies, codes.ResourceExhausted, backlog.ErrTooManyPolicies.Error()},
		// The default message mentions idempotency keys, which policies do not have.
		{withDriverError(backlog.ErrOutcomeUnknown), codes.Unknown, "setting it again is safe"},
	} {
		st := status.Convert(set(testServer(&fakeStore{err: test.err})))
		require.Equal(t, test.code, st.Code())
		require.Contains(t, st.Message(), test.message)
	}
	unavailableServer := testServer(&fakeStore{err: withDriverError(backlog.ErrUnavailable)})
	_, getErr := unavailableServer.GetPolicy(t.Context(), &fanfarev1.GetPolicyRequest{Channel: "c"})
	_, listErr := unavailableServer.ListPolicies(t.Context(), &fanfarev1.ListPoliciesRequest{})
	for _, err := range []error{getErr, listErr} {
		require.Equal(t, backlog.ErrUnavailable.Error(), requireRPCError(t, err, "STORE_UNAVAILABLE").message)
	}
	// If the store fails after the commit, the status must not claim that nothing was
	// stored.
	store := &fakeStore{}
	store.onSetPolicy = func() { store.err = withDriverError(backlog.ErrUnavailable) }
	requireReason(t, set(testServer(store)), "OUTCOME_UNKNOWN")
}

func TestPolicy_ChangeIsLogged(t *testing.T) {
	t.Parallel()
	s, log := serverWithLogs(nil)
	setPolicy(t, s, &fanfarev1.Policy{Channel: "chat/", Prefix: true, Backlog: proto.Uint64(3), RetentionAge: durationpb.New(time.Hour)})
	require.Len(t, log.Lines(`msg="policy set"`, "channel=chat/", "prefix=true", "backlog=3", "retention_age=1h0m0s"), 1)
	require.NotContains(t, log.String(), "stream_retention=")
}

// The hub caches the limits of each resident (in-memory) stream. After a policy change,
// Subscribe must report the same oldest frame as GetStream and ReadFrames, without waiting
// for the hub's periodic resync, which rereads those streams from the store.
func TestPolicy_AppliesToResidentStreams(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixtureWithHub(t, hub.Config{ResyncInterval: time.Hour}, nil)
		fx.store.onSetPolicy = fx.hub.Resync // in production, a policy change triggers a resync
		s, name := fx.server, backlog.StreamName{Channel: "chat/x"}
		fx.publish(name, 10)
		oldestFromSubscribe := func() uint64 {
			call := fx.subscribe(name, newConn())
			synctest.Wait()
			call.read(1)
			return call.responses[0].GetSubscribed().GetOldest()
		}
		require.EqualValues(t, 1, oldestFromSubscribe())
		for _, step := range []struct {
			policy *fanfarev1.Policy
			oldest uint64
		}{
			{&fanfarev1.Policy{Channel: "chat/", Prefix: true, Backlog: proto.Uint64(3)}, 8},
			{&fanfarev1.Policy{Channel: "chat/x", Backlog: proto.Uint64(0)}, 11},
			{&fanfarev1.Policy{Channel: "chat/x", Backlog: proto.Uint64(6)}, 5},
			{&fanfarev1.Policy{Channel: "chat/x"}, 8},
		} {
			setPolicy(t, s, step.policy)
			got, err := s.GetStream(t.Context(), &fanfarev1.GetStreamRequest{Channel: "chat/x"})
			require.NoError(t, err)
			require.Equal(t, step.oldest, got.GetStream().GetOldest())
			page, err := s.ReadFrames(t.Context(), &fanfarev1.ReadFramesRequest{Channel: "chat/x"})
			require.NoError(t, err)
			require.Len(t, page.GetFrames(), 11-int(step.oldest))
			time.Sleep(3 * time.Second) // the hub rate-limits resyncs
			require.Equal(t, step.oldest, oldestFromSubscribe())
		}
	})
}
