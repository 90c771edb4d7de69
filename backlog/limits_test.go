package backlog

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Each row tests one validation rule, with a value that is barely valid and a similar
// value that is invalid.
func TestPublication_Validate(t *testing.T) {
	const maxPayloadBytes = 100
	tooLarge := uint64(MaxPositionValue + 1)
	headers := func(n, totalBytes int) map[string]string {
		m := make(map[string]string)
		for i := range n {
			m[fmt.Sprintf("%02d", i)] = strings.Repeat("v", totalBytes/n-2) // each name takes 2 bytes
		}
		return m
	}
	for _, c := range []struct {
		field                string
		setValid, setInvalid func(p *Publication)
	}{
		{"channel", func(p *Publication) { p.Stream.Channel = " " }, func(p *Publication) { p.Stream.Channel = "" }},
		{"scope", func(p *Publication) { p.Stream.Scope = "\ufffd" }, func(p *Publication) { p.Stream.Scope = "\xff" }},
		{"content_type", func(p *Publication) { p.ContentType = strings.Repeat("t", 255) }, func(p *Publication) { p.ContentType = strings.Repeat("t", 256) }},
		{"event_type", func(p *Publication) { p.EventType = "fanfare" }, func(p *Publication) { p.EventType = "fanfare." }},
		{"event_type", func(p *Publication) { p.EventType = "x: 1" }, func(p *Publication) { p.EventType = "x\ndata: forged" }},
		{"event_type", func(p *Publication) { p.EventType = "~" }, func(p *Publication) { p.EventType = "\x7f" }},
		{"idempotency_key", func(p *Publication) { p.IdempotencyKey = strings.Repeat("k", 255) }, func(p *Publication) { p.IdempotencyKey = strings.Repeat("k", 256) }},
		{"payload", func(p *Publication) { p.Payload = make([]byte, maxPayloadBytes) }, func(p *Publication) { p.Payload = make([]byte, maxPayloadBytes+1) }},
		{"headers", func(p *Publication) { p.Headers = headers(32, 64) }, func(p *Publication) { p.Headers = headers(33, 66) }},
		{"headers", func(p *Publication) { p.Headers = headers(2, MaxHeaderBytes) }, func(p *Publication) { p.Headers = headers(2, MaxHeaderBytes+2) }},
		{"headers", func(p *Publication) { p.Headers = map[string]string{"n": "a\nb"} }, func(p *Publication) { p.Headers = map[string]string{"n\n": "a"} }},
		{"headers", func(p *Publication) { p.Headers = map[string]string{"n": ""} }, func(p *Publication) { p.Headers = map[string]string{"": "a"} }},
		{"headers", func(p *Publication) { p.Headers = map[string]string{"n": "\x01"} }, func(p *Publication) { p.Headers = map[string]string{"n": "a\x00"} }},
		{"headers", func(p *Publication) { p.Headers = map[string]string{"n": "é"} }, func(p *Publication) { p.Headers = map[string]string{"n": "\xc3"} }},
		{"expected_sequence", func(p *Publication) { p.Expected = &Expectation{Sequence: MaxPositionValue} }, func(p *Publication) { p.Expected = &Expectation{Sequence: tooLarge} }},
		{"idempotency_key", func(p *Publication) { p.Ephemeral = true }, func(p *Publication) { p.Ephemeral, p.IdempotencyKey = true, "k" }},
		{"seal", func(p *Publication) { p.Seal = true }, func(p *Publication) { p.Ephemeral, p.Seal = true, true }},
		{"expected_sequence", func(p *Publication) { p.Ephemeral = true }, func(p *Publication) { p.Ephemeral, p.Expected = true, &Expectation{} }},
		{"expected_epoch", func(p *Publication) { p.Expected = &Expectation{Epoch: new(uint64)} }, func(p *Publication) { p.Expected = &Expectation{Epoch: &tooLarge} }},
	} {
		newPublication := func() *Publication { return &Publication{Stream: StreamName{Channel: "c"}} }
		p := newPublication()
		c.setValid(p)
		require.NoError(t, p.Validate(maxPayloadBytes), c.field)
		p = newPublication()
		c.setInvalid(p)
		requireLimitError(t, p.Validate(maxPayloadBytes), c.field)
	}
}

func TestStreamName_Validate(t *testing.T) {
	invalidField := func(err error) string {
		if invalid, ok := errors.AsType[*LimitError](err); ok {
			return invalid.Field
		}
		return ""
	}
	for _, c := range testenv.StreamNames(t) {
		name := StreamName{c.Channel, c.Scope}
		assert.Equal(t, c.Write, invalidField(name.ValidateUnreserved()), "write %q", c)
		assert.Equal(t, c.Read, invalidField(name.ValidateReadable()), "read %q", c)
	}
}

func TestPublication_DefaultPayloadLimit(t *testing.T) {
	p := &Publication{Stream: StreamName{Channel: "c"}, Payload: make([]byte, DefaultMaxFrameBytes)}
	assert.NoError(t, p.Validate(0))
	p.Payload = append(p.Payload, 0)
	requireLimitError(t, p.Validate(0), "payload")
}

func requireLimitError(t *testing.T, err error, field string) {
	t.Helper()
	var limitErr *LimitError
	require.ErrorAs(t, err, &limitErr, field)
	require.Equal(t, field, limitErr.Field)
}
