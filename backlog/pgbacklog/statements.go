package pgbacklog

import (
	"strings"

	"github.com/jackc/pgx/v5"
)

// ListenerSQL holds the queries that a listener runs on its connection; see listener.Config.
type ListenerSQL struct {
	// Origin returns the server's origin, so that reads can verify that they reach the same server.
	Origin string
	// Listen listens to the schema's notify channels, and returns their labels and names.
	Listen string
}

func listenerSQL(schema string) ListenerSQL {
	return ListenerSQL{Origin: qualify(schema, "select fanfare._current_origin()"), Listen: qualify(schema, "select * from fanfare._listen()")}
}

// ListenerSQL returns the queries for a listener of the store's schema.
func (s *Store) ListenerSQL() ListenerSQL { return listenerSQL(s.cfg.Schema) }

// statements holds the store's schema-qualified SQL.
type statements struct {
	load, changed, page, listChannels, listStreams string
	headPositions, headFrames                      string
	ping, announcementKeys                         string
	policies, setDefaultBacklog                    string
	revocations, hasNewRevocations                 string
	janitor                                        janitorStatements
}

// qualify replaces "fanfare." by the schema's quoted name, except at the start of a string
// literal, where it begins a reserved name.
func qualify(schema, sql string) string {
	return strings.NewReplacer("'fanfare.", "'fanfare.", "fanfare.", pgx.Identifier{schema}.Sanitize()+".").Replace(sql)
}

func newStatements(schema string) statements {
	qualified := func(sql string) string { return qualify(schema, sql) }
	return statements{
		load:              qualified(loadSQL),
		changed:           qualified(changedSQL),
		page:              qualified(pageSQL),
		ping:              qualified(`select pg_is_in_recovery() or current_setting('transaction_read_only')::boolean, fanfare._current_origin()`),
		listChannels:      qualified(listChannelsSQL),
		listStreams:       qualified(listStreamsSQL),
		headPositions:     qualified(headPositionsSQL),
		headFrames:        qualified(headFramesSQL),
		announcementKeys:  qualified(`select key_id, key from fanfare.announcement_keys order by key_id`),
		policies:          qualified(policiesSQL),
		revocations:       qualified(revocationsSQL),
		hasNewRevocations: qualified(hasNewRevocationsSQL),
		setDefaultBacklog: qualified(setDefaultBacklogSQL),
		janitor: janitorStatements{
			lock:        qualified(janitorLockSQL),
			keys:        qualified(sweepKeysSQL),
			lateCommits: qualified(sweepLateCommitsSQL),
			retired:     qualified(sweepRetiredSQL),
			rescan:      qualified(rescanSQL),
			streams:     qualified(sweepStreamsSQL),
			postpone:    qualified(postponeStreamSQL),
			lag:         qualified(retentionLagSQL),
			tasks:       qualified(sweepTasksSQL),
			leases:      qualified(sweepLeasesSQL),
			deadLetters: qualified(sweepDeadLettersSQL),
		},
	}
}
