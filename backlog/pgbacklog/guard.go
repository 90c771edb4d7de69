package pgbacklog

import _ "embed"

//go:embed queries/guard.sql
var guardSQL string

// GuardSQL returns the statements that make PostgreSQL refuse to drop the schema, its tables and its
// views while their session lives; see listener.Config.
func (s *Store) GuardSQL() string { return qualify(s.cfg.Schema, guardSQL) }
