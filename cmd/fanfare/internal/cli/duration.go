package cli

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

const day = 24 * time.Hour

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
