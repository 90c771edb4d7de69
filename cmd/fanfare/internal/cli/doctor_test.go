package cli

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
)

func TestDoctor_OutputAndExitCodes(t *testing.T) {
	t.Parallel()
	sh := newShell(t).withEnv("FANFARE_STORE=" + pgtest.NewDatabase(t))
	require.Regexp(t, `\nfail +schema +.*not migrated\n +remedy: run fanfare migrate\n`, sh.run("doctor").expect(exitFailed, "schema").stdout)

	sh.mustRun("migrate")
	// 10,000 replicas would need more connections than PostgreSQL allows. This is a warning
	// by default and a failure with --strict.
	require.Regexp(t, `(?s)\nok +notify .*\nwarn +connections `, sh.mustRun("doctor --replicas 10000"))
	r := sh.run("doctor --replicas 10000 --poll-interval 1s --strict --json").expect(exitFailed, "connections")
	require.Contains(t, decodeLines(t, r.stdout), object{"check": "notify", "verdict": "skip", "evidence": "polling mode does not use LISTEN", "remedy": ""})

	for flag, failingCheck := range map[string]string{"--store": "connectivity", "--listen-store": "notify"} {
		r := sh.run("doctor", flag, "postgres://app:hunter2@"+deadAddress+"/app").expect(exitFailed, "did not pass: "+failingCheck+"\n")
		require.NotContains(t, r.stdout, "hunter2", "the password must not be printed")
	}
	for _, invalidArgs := range [][]string{{"--store", "sqlite:"}, {"--replicas", "0"}, {"--failover-workers", "-1"}, {"--timeout", "0"}, {"--max-snapshot-age", "0"}} {
		sh.run("doctor", invalidArgs...).expectError(exitUsage, invalidArgs[0])
	}
}

// Redirected diagnostics still reach a terminal, through tee or a CI log.
func TestDoctor_EscapesControlCharacters(t *testing.T) {
	t.Parallel()
	const name, controls = "t\x1b[2J\x7f\u009b\u202e", "\x1b\x7f\u009b\u202e"
	url := pgtest.NewDatabase(t)
	sh := newShell(t).withEnv("FANFARE_STORE=" + url)
	sh.mustRun("migrate")
	pgtest.Exec(t, pgtest.Dial(t, url), `create table t (id int primary key, v text);
		select fanfare.stream_table('t', 'c', '{}', '{v}'); alter table t drop v; alter table t rename to "`+name+`"`)
	for _, output := range []string{sh.run("doctor").stdout, sh.run("doctor --json").stdout, sh.run("doctor", "--"+name).stderr} {
		assert.Contains(t, output, "[2J")
		assert.False(t, strings.ContainsAny(output, controls), "%q", output)
	}
}
