package service

import (
	"context"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// scriptedRequest returns a request for a step such as "key=2,fail". The store rejects a frame with
// "fail" or "sealed", and the server's validation one with "invalid".
func scriptedRequest(step string) *fanfarev1.PublishPipelineRequest {
	r := publishRequest(0, "a")
	for option := range strings.SplitSeq(step, ",") {
		switch name, value, _ := strings.Cut(option, "="); name {
		case "id":
			r.RequestId, _ = strconv.ParseUint(value, 10, 64)
		case "key":
			r.Frame.IdempotencyKey = value
		case "scope":
			r.Frame.Scope = value
		case "payload":
			r.Frame.Payload = []byte(value)
		case "fail", "sealed":
			r.Frame.EventType = name
		case "invalid":
			r.Frame.EventType = "fanfare.gap"
		case "ephemeral":
			r.Frame.Ephemeral = true
		case "allow":
			r.AllowIncompleteSeal = true
		case "seal":
			r.Frame.Seal = true
		}
	}
	return r
}

func startScriptedCall(t *testing.T) *fakePublishCall {
	store := &fakeStore{}
	store.onSubmit = func(_ context.Context, p backlog.Publication, done func(backlog.Outcome, error)) {
		done(backlog.Outcome{}, map[string]error{"fail": backlog.ErrPublishQueueFull, "sealed": backlog.ErrStreamSealed}[p.EventType])
	}
	return startFakePublishCall(t, testServer(store))
}

// refuses sends a step, and reports whether it fails with STREAM_INCOMPLETE.
func (c *fakePublishCall) refuses(step string) bool {
	c.requests <- scriptedRequest(step)
	return (<-c.responses).GetError().GetReason() == fanfarev1.ErrorReason_ERROR_REASON_STREAM_INCOMPLETE
}

func TestSealGuard_RefusesOnlyIncompleteStreams(t *testing.T) {
	t.Parallel()
	for script, refused := range map[string]bool{
		"key=1 key=2 seal":                         false,
		"key=1 key=2,fail seal":                    true,
		"key=1 key=2,invalid seal":                 true,
		"key=2,fail key=3 seal":                    true,
		"key=2,fail seal seal":                     true,
		"key=2,fail seal,allow":                    false,
		"key=2,fail key=2,fail key=2 seal":         false,
		"key=2,fail key=3,fail key=2 key=2 seal":   true,
		"key=2,fail key=2,scope=other seal":        true,
		"id=2,fail id=2 seal":                      false,
		"id=2,fail id=3 seal":                      true,
		"payload=2,fail payload=3 seal":            true,
		"scope=other,fail seal":                    false,
		"ephemeral,fail seal":                      false,
		"key=1,seal,fail seal":                     false,
		"key=1,seal key=2,sealed key=3,seal":       false,
		"key=2,fail key=3,seal key=2 key=3,seal":   false,
		"key=2,invalid key=2,payload=a key=3,seal": false,
	} {
		synctest.Test(t, func(t *testing.T) {
			call, last := startScriptedCall(t), false
			for step := range strings.FieldsSeq(script) {
				last = call.refuses(step)
			}
			require.Equal(t, refused, last, script)
		})
	}
}

func TestSealGuard_RefusesEverySealAfterTooManyFailures(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		call := startScriptedCall(t)
		for i := range maxRememberedFailures {
			call.refuses("scope=other,fail,key=" + strconv.Itoa(i))
		}
		require.False(t, call.refuses("seal"))
		call.refuses("fail")
		require.True(t, call.refuses("seal"))
	})
}

func TestSealGuard_HoldsOnlyTheSealedStream(t *testing.T) {
	t.Parallel()
	for name, err := range map[string]error{"stored": nil, "rejected": backlog.ErrUnavailable, "unknown": backlog.ErrOutcomeUnknown} {
		synctest.Test(t, func(t *testing.T) {
			store := newManualStore()
			call := startFakePublishCall(t, testServer(store))
			submitted := func() (keys string) {
				synctest.Wait()
				for _, p := range store.submissions() {
					keys += p.IdempotencyKey
				}
				return keys
			}
			for step := range strings.FieldsSeq("key=1 key=2,seal key=3,invalid key=4 key=5,scope=other") {
				call.requests <- scriptedRequest(step)
			}
			require.Equal(t, "15", submitted())
			store.callbacks[0](backlog.Outcome{}, err)
			require.Equal(t, map[bool]string{true: "1524", false: "154"}[err == nil], submitted(), name)
		})
	}
}
