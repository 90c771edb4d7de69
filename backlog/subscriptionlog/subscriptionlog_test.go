package subscriptionlog

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

var orders = backlog.StreamName{Channel: "orders", Scope: "acme"}

func newBoundedLog() (*slog.Logger, *strings.Builder) {
	var out strings.Builder
	return Bounded(slog.New(slog.NewJSONHandler(&out, nil))), &out
}

func browser(subject string) Client {
	return Client{Subject: subject, Protocol: "sse", Address: "192.0.2.1:50000", RenewsToken: true}
}

func TestBounded_LogsOnlyProblems(t *testing.T) {
	for _, test := range []struct {
		reason                    string
		started, renews, isLogged bool
	}{
		{Disconnected, true, true, false},
		{Disconnected, false, true, false},
		{Closed, true, true, false},
		{"DRAINING", true, true, false},
		{"MAX_CALL_AGE", true, true, false},
		{"TOKEN_EXPIRED", true, false, false},
		{"TOKEN_EXPIRED", true, true, true},
		{"TOKEN_EXPIRED", false, false, true},
		{TokenRevoked, true, false, true},
		{"SLOW_SUBSCRIBER", true, false, true},
		{"PERMISSION_DENIED", false, false, true},
	} {
		logger, out := newBoundedLog()
		entry := New(logger, Client{Subject: "ann", RenewsToken: test.renews}, orders)
		if test.started {
			entry.Advance(backlog.Position{})
		}
		entry.End(test.reason, nil)
		if test.isLogged {
			require.Contains(t, out.String(), `"subject":"ann","channel":"orders","scope":"acme","reason":"`+test.reason)
		} else {
			require.Empty(t, out.String(), test)
		}
	}
}

func TestBounded_MassReconnectLogsUnderOneMegabyte(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		logger, out := newBoundedLog()
		const browsers, refusals = 9000, 3
		for attempt := range refusals + 1 {
			for i := range browsers {
				entry := New(logger, browser(fmt.Sprint("user-", i)), orders)
				entry.Interrupted("closed,20000,0", nil)
				if attempt < refusals {
					entry.End("UNAVAILABLE", errors.New("the database is unavailable"))
				}
				time.Sleep(30 * time.Second / browsers)
			}
		}
		require.Less(t, out.Len(), 1_000_000)
		require.Contains(t, out.String(), `"suppressed":`)

		time.Sleep(time.Second)
		New(logger, browser("later"), orders).Gap(backlog.Position{})
		require.Contains(t, out.String(), `"subject":"later"`)
	})
}

func TestBounded_OneClientCannotHideOthers(t *testing.T) {
	for _, hostile := range []string{"mallory", ""} {
		synctest.Test(t, func(t *testing.T) {
			logger, out := newBoundedLog()
			const attempts = 20_000
			for i := range attempts {
				var stream backlog.StreamName
				if hostile != "" {
					stream.Channel = fmt.Sprint("guess-", i)
				}
				New(logger, browser(hostile), stream).End("PERMISSION_DENIED", nil)
			}
			require.Less(t, out.Len(), 10<<10)
			written := strings.Count(out.String(), "\n")

			// One of these may share the hostile client's bucket.
			for _, subject := range []string{"ann", "bob", "eve"} {
				New(logger, browser(subject), orders).End("PERMISSION_DENIED", nil)
			}
			require.GreaterOrEqual(t, strings.Count(out.String(), "\n"), written+2)
			require.Regexp(t, fmt.Sprintf(`"suppressed":(%d|%d)}`, attempts-written, attempts-written+1), out.String())
		})
	}
}

func TestInterrupted_DistrustsTheReport(t *testing.T) {
	for report, want := range map[string]string{
		"silent,16250,0":                   `"cause":"silent","stale":"16.25s","failed_fetches":0`,
		"fetch,0,7,future":                 `"cause":"fetch","stale":"0s","failed_fetches":7`,
		"closed":                           `"cause":"closed"`,
		"closed,-1,1e3":                    `"cause":"closed"`,
		"token,99999999999999999999,":      `"cause":"token"`,
		"x\nlevel=ERROR subject=bob,5,1":   `"cause":"unknown","stale":"5ms","failed_fetches":1`,
		strings.Repeat("closed,", 100_000): `"cause":"closed"`,
	} {
		logger, out := newBoundedLog()
		New(logger, browser("ann"), orders).Interrupted(report, nil)
		require.Contains(t, out.String(), `"scope":"acme",`+want+`,"protocol"`)
	}
}
