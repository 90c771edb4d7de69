package subscriptionlog

import (
	"context"
	"hash/maphash"
	"log/slog"
	"sync"
	"time"
)

// The whole log gets 512 KiB at once and then 2 KiB a second, about 2,000 lines and then 8 a second.
// One client gets 8 KiB at once and then 32 bytes a second for each message.
var (
	totalLimit  = limit{burst: 512 << 10, perByte: time.Second / 2048}
	clientLimit = limit{burst: 8 << 10, perByte: time.Second / 32}
)

const (
	// clientBuckets is fixed, so that clients cannot make the log hold memory. Clients whose names have
	// the same hash share a limit.
	clientBuckets = 4096
	// These estimate the bytes that a handler adds to a line's text: the time, the level and punctuation.
	lineOverhead, attrOverhead = 70, 6
)

// Bounded returns a logger for [New] that writes only problems to logger, and limits their volume, so
// that neither a mass reconnect nor a hostile client floods the log. The attribute "suppressed" counts
// the lines that were dropped since the previous one.
func Bounded(logger *slog.Logger) *slog.Logger {
	return slog.New(boundedHandler{Redacting(logger).Handler(), &budget{seed: maphash.MakeSeed(), start: time.Now()}})
}

type boundedHandler struct {
	slog.Handler
	budget *budget
}

func (h boundedHandler) Enabled(ctx context.Context, level slog.Level) bool {
	return level >= problemLevel && h.Handler.Enabled(ctx, level)
}

func (h boundedHandler) Handle(ctx context.Context, record slog.Record) error {
	var subject, stream string
	size := lineOverhead + len(record.Message)
	for attr := range record.Attrs {
		value := attr.Value.String()
		size += attrOverhead + len(attr.Key) + len(value)
		switch attr.Key {
		case "subject":
			subject = value
		case "channel", "scope", "prefix":
			stream += value + "\x00"
		}
	}
	// Behind a proxy, only their streams tell anonymous clients apart.
	if subject != "" {
		stream = ""
	}
	suppressed, ok := h.budget.spend([3]string{record.Message, subject, stream}, size)
	if !ok {
		return nil
	}
	if suppressed > 0 {
		record.AddAttrs(slog.Int("suppressed", suppressed))
	}
	return h.Handler.Handle(ctx, record)
}

func (h boundedHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return boundedHandler{h.Handler.WithAttrs(attrs), h.budget}
}

func (h boundedHandler) WithGroup(name string) slog.Handler {
	return boundedHandler{h.Handler.WithGroup(name), h.budget}
}

// limit describes a token bucket, whose state is the time at which it will be full again.
type limit struct {
	burst   int
	perByte time.Duration
}

func (l limit) isEmpty(fullAt, now time.Duration) bool {
	return fullAt-now >= time.Duration(l.burst)*l.perByte
}

func (l limit) take(fullAt *time.Duration, now time.Duration, bytes int) {
	*fullAt = max(*fullAt, now) + time.Duration(bytes)*l.perByte
}

type budget struct {
	seed  maphash.Seed
	start time.Time

	mu         sync.Mutex // guards the fields below
	total      time.Duration
	clients    [clientBuckets]time.Duration
	suppressed int
}

// spend reports whether a line may be written. A dropped line costs nothing, so one client's flood
// leaves the total for the others.
func (b *budget) spend(key [3]string, bytes int) (suppressed int, ok bool) {
	client, now := &b.clients[maphash.Comparable(b.seed, key)%clientBuckets], time.Since(b.start)
	b.mu.Lock()
	defer b.mu.Unlock()
	if clientLimit.isEmpty(*client, now) || totalLimit.isEmpty(b.total, now) {
		b.suppressed++
		return 0, false
	}
	clientLimit.take(client, now, bytes)
	totalLimit.take(&b.total, now, bytes)
	suppressed, b.suppressed = b.suppressed, 0
	return suppressed, true
}
