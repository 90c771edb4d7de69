package pgbacklog

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

func (d *diagnosis) checkSchema(ctx context.Context) (Finding, error) {
	schema := d.cfg.Store.Schema
	switch d.schemaErr = checkSchema(ctx, d.pool, schema); {
	case errors.Is(d.schemaErr, errPermissionDenied):
		// checkPrivileges runs next and reports this error.
		return skippedFinding("the privileges check failed"), nil
	case d.schemaErr != nil:
		return findingFromStartupError(d.schemaErr)
	}
	version, _, err := readVersion(ctx, d.pool, schema)
	return newFinding("schema %q has version %d, this binary needs version %d", schema, version, schemaVersion), err
}

func (d *diagnosis) checkPrivileges(context.Context) (Finding, error) {
	if d.schemaErr != nil {
		return findingFromStartupError(d.schemaErr)
	}
	return newFinding("the role can use the tables and functions for streams and tasks"), nil
}

// sequencesSQL lists the sequences that generate IDs, each with the highest ID in its table.
const sequencesSQL = `
select name::regclass, id from (values
  (quote_ident($1) || '.task_ids', (select max(id) from fanfare.tasks)),
  (quote_ident($1) || '.outbox_id_seq', (select max(id) from fanfare.outbox)),
  (quote_ident($1) || '.dead_letters_id_seq', (select max(id) from fanfare.dead_letters)),
  (quote_ident($1) || '.announcement_keys_key_id_seq', (select max(key_id) from fanfare.announcement_keys))) s(name, id)`

// checkSequences finds sequences that are behind their tables, as after logical replication.
func (d *diagnosis) checkSequences(ctx context.Context) (Finding, error) {
	// Without a privilege, pg_sequence_last_value fails up to PostgreSQL 17, and later returns null.
	sequences := qualify(d.cfg.Store.Schema, sequencesSQL)
	var readable bool
	err := d.pool.QueryRow(ctx, `select bool_and(has_sequence_privilege(name, 'select, usage')) from (`+sequences+`) s`, d.cfg.Store.Schema).Scan(&readable)
	if !readable {
		return skippedFinding("this role cannot read the sequences; after logical replication, run the check as the schema's owner"), err
	}
	statements, err := d.queryCommaSeparated(ctx, `select format('setval(%L, %s)', name, id) from (`+sequences+`) s
		where id > coalesce(pg_sequence_last_value(name), 0)`, d.cfg.Store.Schema)
	if statements != "" {
		return newFinding("sequences are behind their tables, as after logical replication, so writes can fail").
			fail("once replication has stopped, and before the first write, run SELECT " + statements), err
	}
	return newFinding("no sequence is behind its table"), err
}

func (d *diagnosis) checkWrites(ctx context.Context) (Finding, error) {
	if d.server.checkWritable() != nil {
		return skippedFinding("the primary check failed"), nil
	}
	// After an error the transaction is still open, so the pool discards the connection.
	_, err := d.pool.Exec(ctx, qualify(d.cfg.Store.Schema, `begin; set local lock_timeout = '2s';
		select fanfare.send('fanfare-doctor', '', ''), fanfare.enqueue('fanfare-doctor', 'fanfare-doctor', ''); rollback`))
	if pgErr, ok := errors.AsType[*pgconn.PgError](err); ok {
		return newFinding("send or enqueue failed: %v", pgErr).fail(remedyFor(err)), nil
	}
	return newFinding("send and enqueue succeeded and were rolled back"), err
}

// streamedTablesSQL describes the row triggers. The list is not shortened, because readers look for
// a table that is missing.
var streamedTablesSQL = `
select current_database(), coalesce(string_agg(description, ', ' order by description), 'none')
  from (select distinct format('%s (channel %L, scope %s, %s)', relation, channel, scope_columns,
                               case when signals then 'signals' else 'rows' end)
          from (` + triggersSQL + `) t where type & 1 = 1) t(description)`

func (d *diagnosis) checkTriggers(ctx context.Context) (Finding, error) {
	var database, tables string
	var problems []tableProblem
	var batch pgx.Batch
	queueTableProblems(&batch, d.cfg.Store.Schema, d.cfg.Timeout, &problems)
	batch.Queue(streamedTablesSQL, d.cfg.Store.Schema).QueryRow(func(row pgx.Row) error { return row.Scan(&database, &tables) })
	if err := d.pool.SendBatch(ctx, &batch).Close(); err != nil {
		return Finding{}, err
	}
	f := newFinding("streamed tables in database %q: %s", database, tables)
	if len(problems) == 0 {
		return f, nil
	}
	var descriptions, remedies []string
	for _, p := range problems {
		descriptions = append(descriptions, fmt.Sprintf("%s (channel %q): %s", p.Table, p.Channel, p.Problem))
		remedies = append(remedies, fmt.Sprintf("for %s, %s", p.Table, p.Remedy))
	}
	f.Evidence += "; problems: " + joinFirst(descriptions, "; ")
	remedy := tableLockAdvice + "; " + joinFirst(slices.Compact(remedies), "; ")
	if slices.ContainsFunc(problems, func(p tableProblem) bool { return p.Fatal }) {
		return f.fail(remedy), nil
	}
	return f.warn(remedy), nil
}

func (d *diagnosis) checkTriggerPrivileges(ctx context.Context) (Finding, error) {
	var roles, tables *string
	err := d.pool.QueryRow(ctx, unprivilegedWritersSQL, d.cfg.Store.Schema, nil).Scan(&roles, &tables)
	if err != nil || roles == nil {
		return newFinding("every role that can write to a streamed table can execute send_change"), err
	}
	return newFinding("these roles cannot execute send_change, so their writes fail if they reach %s: %s", *tables, *roles).
		warn(fmt.Sprintf("as the schema's owner run: GRANT USAGE ON SCHEMA %[1]s TO %[2]s; GRANT EXECUTE ON FUNCTION %[1]s.send_change TO %[2]s",
			pgx.Identifier{d.cfg.Store.Schema}.Sanitize(), *roles)), nil
}

// keyReadersSQL lists the login roles that can read the announcement key or its pads, themselves
// or after SET ROLE. It omits the members of the owner and of the current role, which stands for
// the replicas. A superuser is a member of every role.
const keyReadersSQL = `
with reader as materialized (
  select r.oid, c.relowner from pg_roles r, pg_class c join pg_attribute a on a.attrelid = c.oid
   where c.relnamespace = quote_ident($1)::regnamespace and c.relname in ('announcement_keys', 'announcement_config')
     and a.attname in ('key', 'inner_pad', 'outer_pad', 'inner_prefix')
     and has_schema_privilege(r.oid, c.relnamespace, 'usage') and has_column_privilege(r.oid, c.oid, a.attnum, 'select'))
select distinct quote_ident(rolname) from pg_roles r join reader on pg_has_role(r.oid, reader.oid, 'member')
 where rolcanlogin and has_database_privilege(r.oid, current_database(), 'connect')
   and not pg_has_role(r.oid, relowner, 'member') and not pg_has_role(r.oid, current_user, 'member')
 order by 1`

func (d *diagnosis) checkAnnouncementKey(ctx context.Context) (Finding, error) {
	schema := d.cfg.Store.Schema
	roles, err := d.queryCommaSeparated(ctx, keyReadersSQL, schema)
	if roles == "" {
		return newFinding("only superusers, the schema's owner and this role can read the announcement key"), err
	}
	return newFinding("these roles can read the announcement key, and so read frames with LISTEN and forge them with NOTIFY: %s", roles).
		warn(qualify(schema, "unless replicas, backups or logical replication use them, revoke their SELECT on fanfare.announcement_keys and fanfare.announcement_config, ") +
			"and replace the key (see docs/reference/sql.md#replace-the-signing-key); if the access comes from a group role or pg_read_all_data, " +
			"ask the role's owner, because leaving the group also ends its access to the application's tables"), err
}
