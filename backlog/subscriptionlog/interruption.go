package subscriptionlog

import (
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

var interruptionCauses = []string{"closed", "silent", "token", "refused", "offline", "fetch"}

// Interrupted logs a client's own account of why it is back, in the form CAUSE,STALE_MS,FAILED_FETCHES.
// others are the request's streams besides that of e.
//
// The report is untrusted, so only known words and parsed numbers reach the log.
func (e *Entry) Interrupted(report string, others []backlog.StreamName) {
	if !e.enabled(problemLevel) {
		return
	}
	attrs := parseReport(report)
	if len(others) > 0 {
		names := make([]string, len(others))
		for i, stream := range others {
			names[i] = stream.Channel + "/" + stream.Scope
		}
		// Redact first, because a credential that was cut short would not be recognized.
		attrs = append(attrs, slog.String("others", fmt.Sprintf("%.200s", Redact(strings.Join(names, " ")))))
	}
	e.log(problemLevel, "subscription interrupted", attrs...)
}

// parseReport ignores further fields, and keeps the numbers of an unknown cause, for newer clients.
func parseReport(report string) []slog.Attr {
	fields := append(strings.SplitN(report, ",", 4), "", "")
	attrs := []slog.Attr{slog.String("cause", "unknown")}
	if slices.Contains(interruptionCauses, fields[0]) {
		attrs[0].Value = slog.StringValue(fields[0])
	}
	if millis, err := strconv.ParseUint(fields[1], 10, 40); err == nil { // 40 bits fit into a Duration
		attrs = append(attrs, slog.String("stale", (time.Duration(millis)*time.Millisecond).String()))
	}
	if fetches, err := strconv.ParseUint(fields[2], 10, 32); err == nil {
		attrs = append(attrs, slog.Uint64("failed_fetches", fetches))
	}
	return attrs
}
