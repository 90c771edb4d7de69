package pgbacklog

import (
	"context"
	"fmt"
	"log/slog"
	"time"
)

// publicationsTimeout limits how long the check can delay a start.
const publicationsTimeout = 5 * time.Second

func (d *diagnosis) checkPublications(ctx context.Context) (Finding, error) {
	return publicationsFinding(ctx, d.pool), nil
}

// warnAboutPublications logs the warning of the publications check, if there is one.
func warnAboutPublications(ctx context.Context, q querier, logger *slog.Logger) {
	ctx, cancel := context.WithTimeout(ctx, publicationsTimeout)
	defer cancel()
	if f := publicationsFinding(ctx, q); f.Verdict == VerdictWarn {
		logger.Warn("logical replication may stop", "problem", f.Evidence, "remedy", f.Remedy)
	}
}

// publicationsFinding warns about publications FOR ALL TABLES, and needs no Fanfare schema. It never
// fails, because change data capture and PostgreSQL upgrades use such publications legitimately.
func publicationsFinding(ctx context.Context, q querier) Finding {
	var names *string
	err := q.QueryRow(ctx, `select string_agg(quote_ident(pubname), ', ' order by pubname) from pg_publication where puballtables`).Scan(&names)
	switch {
	case err != nil:
		return skippedFinding(fmt.Sprintf("the publications could not be read: %v", err))
	case names == nil:
		return newFinding("the database has no publication FOR ALL TABLES")
	}
	return newFinding("these publications are FOR ALL TABLES, which includes Fanfare's tables with their payloads and signing key: %s; "+
		"a PostgreSQL subscriber that lacks one of those tables or columns stops applying all changes, including the application's", *names).
		warn("ask each publication's owner to check its subscribers whenever you install or upgrade Fanfare (see docs/operations/deployment.md#logical-replication)")
}
