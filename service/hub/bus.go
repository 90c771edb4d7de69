package hub

import (
	"context"

	"github.com/fanfare-io/fanfare/backlog"
)

// Bus tells the hub of committed frames. On PostgreSQL it is the listener; on
// an embedded store it is in process.
type Bus interface {
	// Ensure returns the current listening once it is active, waiting until ctx
	// ends. Announcements of transactions that commit after Ensure returned reach
	// the Sink, or the listening ends and a new one begins.
	Ensure(ctx context.Context) (backlog.ListenSession, error)

	// Current returns the current listening without waiting; Number is 0 if there
	// is none.
	Current() backlog.ListenSession
}
