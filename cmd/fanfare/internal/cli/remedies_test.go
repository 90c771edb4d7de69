package cli

import (
	"net/url"
	"regexp"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
)

// Each remedy is run as printed, and must cure the problem that it was printed for.
func TestRemedies_KeepSchemaAndRoleNames(t *testing.T) {
	t.Parallel()
	const schema, role = "app$live's", "two  spaces"
	database := pgtest.Start(t).NewDatabase(t)
	owner := newShell(t).withEnv("FANFARE_STORE=" + database)
	find := func(pattern, text string) string {
		match := regexp.MustCompile(pattern).FindStringSubmatch(text)
		require.NotNil(t, match, text)
		return match[1]
	}
	doctor := func(sh shell) string { return sh.run("doctor --schema", schema).stdout }
	migrateAsPrinted := func(output string) {
		words := shellWords(t, find(`run fanfare (migrate --schema \S+)`, output))
		require.Equal(t, []string{"migrate", "--schema", schema}, words)
		owner.mustRun("", words...)
	}
	migrateAsPrinted(owner.run(serveOnFreePorts, "--migrate", "off", "--schema", schema).expect(exitFailed).stderr)

	quoted := pgx.Identifier{schema}.Sanitize()
	execSQL(t, database, "create table orders (id int primary key); select "+quoted+".stream_table('orders');"+
		"revoke execute on all functions in schema "+quoted+" from public")
	migrateAsPrinted(find(`(?s)(PUBLIC cannot execute the functions.*)`, doctor(owner)))

	execSQL(t, database, "create role "+pgx.Identifier{role}.Sanitize()+" login")
	asRole, err := url.Parse(database)
	require.NoError(t, err)
	asRole.User = url.User(role)
	unprivileged := newShell(t).withEnv("FANFARE_STORE=" + asRole.String())
	execSQL(t, database, find(`(GRANT USAGE ON SCHEMA .*ALL FUNCTIONS IN SCHEMA \S+ TO "[^"]+")`, doctor(unprivileged)))
	unprivileged.serve("--migrate", "off", "--schema", schema)
}
