package servicetest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
)

// RunDoctor runs "fanfare doctor" and verifies its exit code. It returns a map from each
// check's name to its result, formatted as "verdict: evidence".
func RunDoctor(t *testing.T, url string, flags ...string) map[string]string {
	t.Helper()
	cmd := Command(t, append([]string{"doctor", "--json", "--store", url}, flags...)...)
	out, err := cmd.Output()
	results, wantExitCode := map[string]string{}, 0
	for line := range bytes.Lines(out) {
		var f pgbacklog.Finding
		require.NoError(t, json.Unmarshal(line, &f))
		results[f.Check] = fmt.Sprintf("%s: %s", f.Verdict, f.Evidence)
		if f.Verdict == pgbacklog.VerdictFail {
			wantExitCode = 1
		}
	}
	require.Equal(t, wantExitCode, cmd.ProcessState.ExitCode(), "%v", err)
	return results
}

// MigrateDatabase creates Fanfare's schema in the database at url and returns url.
func MigrateDatabase(t *testing.T, url string) string {
	t.Helper()
	require.NoError(t, pgbacklog.Migrate(t.Context(), url, "", nil))
	return url
}
