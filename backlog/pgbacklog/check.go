package pgbacklog

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/fanfare-io/fanfare/backlog"
)

// schemaVersion is the number of the newest embedded migration. This binary can use a
// newer schema if settings.oldest_binary does not exceed schemaVersion.
const schemaVersion = 1

// minServerVersion is in the form of server_version_num.
const minServerVersion = 150000

// fixedServerVersions maps each major version to its first release with a
// regression-free fix for a LISTEN failure: VACUUM could truncate commit logs that the
// notification queue still referenced.
var fixedServerVersions = map[int]int{15: 150017, 16: 160013, 17: 170009, 18: 180003}

// querier is a pool, a connection or a transaction.
type querier interface {
	Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
}

type serverInfo struct {
	version            int // as server_version_num
	release, encoding  string
	recovery, readOnly bool
}

// checkServer rejects unsupported servers and warns about releases with known bugs.
func checkServer(ctx context.Context, q querier, logger *slog.Logger) error {
	var s serverInfo
	err := q.QueryRow(ctx, `select current_setting('server_version_num')::int, current_setting('server_version'),
		current_setting('server_encoding'), pg_is_in_recovery(), current_setting('transaction_read_only')::boolean`).
		Scan(&s.version, &s.release, &s.encoding, &s.recovery, &s.readOnly)
	if err != nil {
		return wrapConnectError(err)
	}
	return s.validate(logger)
}

func (s serverInfo) validate(logger *slog.Logger) error {
	switch {
	case s.version < minServerVersion:
		return fmt.Errorf("unsupported PostgreSQL version %s; Fanfare needs 15 or newer", s.release)
	case s.encoding != "UTF8":
		return fmt.Errorf("unsupported database encoding %s; create the database with ENCODING 'UTF8'", s.encoding)
	case s.recovery:
		return errors.New("server is in recovery (a standby) and supports neither writes nor LISTEN; use the primary's URL, or list all hosts and add target_session_attrs=read-write")
	case s.readOnly:
		return errors.New("connection is read-only; unset default_transaction_read_only for the role and the database")
	}
	if fixed := fixedServerVersions[s.version/10000]; s.version < fixed {
		logger.Warn("this PostgreSQL release has a bug that can make LISTEN fail; update the server",
			"release", s.release, "fixed_in", fmt.Sprintf("%d.%d", fixed/10000, fixed%10000))
	}
	return nil
}

// checkSchemaVersion returns an error if this binary cannot use the schema. Version 0 means
// that the schema is not migrated.
func checkSchemaVersion(schema string, version, oldestBinary int) error {
	switch {
	case version == 0:
		return fmt.Errorf("schema %q is not migrated; run fanfare migrate%s", schema, schemaFlag(schema))
	case version < schemaVersion:
		return fmt.Errorf("schema %q has version %d, this binary needs version %d; run fanfare migrate%s with this binary", schema, version, schemaVersion, schemaFlag(schema))
	case version > schemaVersion && oldestBinary > schemaVersion:
		return fmt.Errorf("schema %q has version %d and requires a binary built for schema version %d or newer; this binary was built for version %d, so upgrade Fanfare",
			schema, version, oldestBinary, schemaVersion)
	}
	return nil
}

// schemaFlag returns the --schema flag for a suggested command, if one is needed.
func schemaFlag(schema string) string {
	if schema == DefaultSchema {
		return ""
	}
	return fmt.Sprintf(" --schema %q", schema)
}

// schemaSettings holds the columns of the settings table that the store uses.
type schemaSettings struct {
	version, oldestBinary int // version 0: not migrated
	notifyChannel         string
	maxFrameBytes         int
}

// readSettings reads the schema's settings; version is 0 if there are none yet.
func readSettings(ctx context.Context, q querier, schema string) (schemaSettings, error) {
	var s schemaSettings
	var exists, usable, migrated bool
	err := q.QueryRow(ctx, `
		select n.oid is not null, coalesce(has_schema_privilege(n.oid, 'usage'), false),
		       exists (select from pg_class c where c.relnamespace = n.oid and c.relname = 'settings' and c.relkind = 'r')
		  from (values ($1::text)) v(name) left join pg_namespace n on n.nspname = v.name`, schema).
		Scan(&exists, &usable, &migrated)
	switch {
	case err != nil:
		return s, wrapConnectError(err)
	case !exists || (usable && !migrated):
		return s, nil
	case !usable:
		return s, privilegeError(ctx, q, schema, []string{"usage of the schema"})
	}
	table := pgx.Identifier{schema, "settings"}.Sanitize()
	err = q.QueryRow(ctx, `select schema_version, oldest_binary, notify_channel, max_frame_bytes from `+table).
		Scan(&s.version, &s.oldestBinary, &s.notifyChannel, &s.maxFrameBytes)
	if hasCode(err, codeInsufficientPrivilege) {
		return s, privilegeError(ctx, q, schema, []string{"select on settings"})
	}
	if err != nil {
		return s, fmt.Errorf("read the settings of schema %q: %w", schema, err)
	}
	return s, nil
}

// checkPrivileges reports all missing privileges at startup, rather than one at a time
// on first use. It must run after checkObjects.
func checkPrivileges(ctx context.Context, q querier, schema string) error {
	missing, err := queryNames(ctx, q, objectsSQL+`
		select r || ' on ' || o.name from object o, unnest(o.privileges) r where not has_table_privilege(o.oid, r)
		union all
		select 'execute on ' || split_part(f.signature, '(', 1) from func f where not has_function_privilege(f.oid, 'execute')`, schema)
	if err != nil {
		return err
	}
	if len(missing) > 0 {
		return privilegeError(ctx, q, schema, missing)
	}
	return nil
}

// checkObjects reports missing tables, views and functions. The version number is not
// enough: pre-release builds created differing schemas that all claim version 1, and
// objects can be dropped by hand.
func checkObjects(ctx context.Context, q querier, schema string) error {
	missing, err := queryNames(ctx, q, objectsSQL+`
		select 'table or view ' || o.name from object o where o.oid is null
		union all
		select 'function ' || f.signature from func f where f.oid is null`, schema)
	if err != nil {
		return err
	}
	if len(missing) > 0 {
		return fmt.Errorf("incompatible schema %q: missing %s; it was created by a pre-release build or modified by hand; "+
			"use the build that created it, or recreate it, which deletes all frames: as the schema's owner run DROP SCHEMA %s CASCADE, then fanfare migrate%s",
			schema, strings.Join(missing, ", "), pgx.Identifier{schema}.Sanitize(), schemaFlag(schema))
	}
	return nil
}

// objectsSQL lists the relations, privileges and functions that the store needs in
// schema $1. oid is null for a missing object.
const objectsSQL = `
	with object as (
	  select c.oid, v.name, string_to_array(v.privileges, ' ') as privileges
	    from (values ('streams', 'select update delete'), ('channel_frames', 'select delete'), ('retired_streams', 'select update delete'),
	                 ('idempotency_keys', 'select delete'), ('policies', 'select'), ('settings', 'select'),
	                 ('announcement_keys', 'select'), ('stream_states', 'select')) v(name, privileges)
	    left join pg_class c on c.relname = v.name and c.relnamespace = (select oid from pg_namespace where nspname = $1)),
	func as (
	  select to_regprocedure(quote_ident($1) || '.' || signature)::oid as oid, signature
	    from unnest(array['_origin()', '_remember_origin()', '_publish(text[],text[],bytea[],text[],text[],text[],text[],bigint[],bigint[],boolean[],text,int)',
	                      '_batch_frame(text,text,bytea,text,text,text,uuid,int)',
	                      '_batch_frames(text[],text[],int[],bigint[],uuid[],int[],int[],uuid[],text[],text[],bytea[],text[],text[],text[],int)',
	                      '_close(text,text,bigint,int)', '_await_stream(text,text,int)', '_locked_streams(text[],text[])', '_trim(text,text)', '_policy(text)', '_last_used_update_interval()',
	                      '_set_policy(text,boolean,bigint,interval,interval,int)', '_set_default_backlog(bigint,int)']) signature)`

// queryNames runs a single-column query with schema as its parameter.
func queryNames(ctx context.Context, q querier, sql, schema string) ([]string, error) {
	// CollectRows also returns any error from Query.
	rows, _ := q.Query(ctx, sql, schema)
	names, err := pgx.CollectRows(rows, pgx.RowTo[string])
	if err != nil {
		return nil, wrapConnectError(err)
	}
	return names, nil
}

func privilegeError(ctx context.Context, q querier, schema string, missing []string) error {
	role := "the role"
	// On error the placeholder is good enough.
	_ = q.QueryRow(ctx, `select current_user`).Scan(&role)
	s, r := pgx.Identifier{schema}.Sanitize(), pgx.Identifier{role}.Sanitize()
	return fmt.Errorf("permission denied: role %q lacks %s in schema %q; as the schema's owner run: "+
		"GRANT USAGE ON SCHEMA %s TO %s; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA %s TO %s; GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA %s TO %s",
		role, strings.Join(missing, ", "), schema, s, r, s, r, s, r)
}

// wrapConnectError adds a remedy to a connection error. Wrapping is safe, because neither
// PostgreSQL nor pgx puts the password in its errors.
func wrapConnectError(err error) error {
	user, database := "", ""
	var connect *pgconn.ConnectError
	if errors.As(err, &connect) {
		user, database = connect.Config.User, connect.Config.Database
	}
	switch {
	case hasCode(err, codeInvalidPassword), hasCode(err, codeInvalidAuthorization):
		return fmt.Errorf("PostgreSQL authentication failed for role %q; check the URL's user and password, and pg_hba.conf: %w", user, err)
	case hasCode(err, codeInvalidCatalogName):
		return fmt.Errorf("database %q does not exist; create it with CREATE DATABASE, ENCODING 'UTF8': %w", database, err)
	case hasCode(err, codeInsufficientPrivilege):
		return fmt.Errorf("role %q may not connect to database %q; GRANT CONNECT ON DATABASE: %w", user, database, err)
	case hasCode(err, codeProtocolViolation):
		return fmt.Errorf("server rejected the startup parameters, which suggests a connection pooler; use a direct PostgreSQL URL: %w", err)
	case isTLSAlert(err):
		return fmt.Errorf("PostgreSQL rejected the TLS handshake; check the URL's sslcert and sslkey: %w", err)
	}
	return fmt.Errorf("%w: PostgreSQL cannot be reached; check the URL's host and port and that the server is running: %w", backlog.ErrUnavailable, err)
}
