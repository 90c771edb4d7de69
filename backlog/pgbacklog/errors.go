package pgbacklog

import (
	"errors"
	"fmt"
	"io"
	"net"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/fanfare-io/fanfare/backlog"
)

// txOutcome classifies how a transaction ended.
type txOutcome uint8

const (
	// txCommitted means that the transaction ran to completion. Each of its items (queued
	// writes) was either stored or rejected, and needs no retry.
	txCommitted txOutcome = iota
	// txNotSent means that no connection was available. Nothing was stored, and the items
	// still in the queue would fail for the same reason.
	txNotSent
	// txLocked is a rollback caused by lock contention.
	txLocked
	// txDataError is a rollback that may have been caused by one item's content.
	txDataError
	// txFailed is a rollback unrelated to any particular item.
	txFailed
	// txUnknown means that the transaction was sent and may have committed.
	txUnknown
)

func (o txOutcome) String() string {
	return [...]string{"committed", "not sent", "locked", "data error", "failed", "unknown"}[o]
}

// notSentError wraps a failure that occurred before the transaction was sent.
type notSentError struct{ err error }

func (e *notSentError) Error() string { return e.err.Error() }
func (e *notSentError) Unwrap() error { return e.err }

// txSetupError wraps a failure of BEGIN or a setup statement.
type txSetupError struct{ err error }

func (e *txSetupError) Error() string { return "begin: " + e.err.Error() }
func (e *txSetupError) Unwrap() error { return e.err }

// commitError wraps a failure of COMMIT itself.
type commitError struct{ err error }

func (e *commitError) Error() string { return "commit: " + e.err.Error() }
func (e *commitError) Unwrap() error { return e.err }

// errRolledBack means that COMMIT returned the ROLLBACK command tag.
var errRolledBack = errors.New("transaction rolled back")

// errNotReplicated means that a transaction committed on the primary, but that a failover
// may still lose it. classifyTxError treats it as an unknown outcome.
var errNotReplicated = errors.New("the commit's wait for a synchronous standby was canceled")

// notReplicatedKey is set in a connection's CustomData by recordCanceledWait.
const notReplicatedKey = "fanfare.not_replicated"

// recordCanceledWait is a pgconn.NoticeHandler. If a commit's wait for a synchronous standby
// is canceled, PostgreSQL sends a warning and then reports success. The warning has no
// SQLSTATE of its own and its message may be localized, so only its Routine identifies it.
// The SQL function _pin_settings keeps client_min_messages from suppressing the warning.
func recordCanceledWait(conn *pgconn.PgConn, notice *pgconn.Notice) {
	if notice.Routine == "SyncRepWaitForLSN" {
		conn.CustomData()[notReplicatedKey] = true
	}
}

// errStatementTimeout means that the statement_timeout derived from the callers'
// deadlines expired, and the transaction rolled back.
var errStatementTimeout = errors.New("statement timed out before the caller's deadline")

// SQLSTATE codes from appendix A of the PostgreSQL manual.
const (
	codeProtocolViolation     = "08P01"
	codeFeatureNotSupported   = "0A000"
	codeUniqueViolation       = "23505"
	codeReadOnly              = "25006"
	codeIdleInTxTimeout       = "25P03"
	codeTransactionTimeout    = "25P04"
	codeInvalidStatementName  = "26000"
	codeInvalidAuthorization  = "28000"
	codeInvalidPassword       = "28P01"
	codeDependentObjects      = "2BP01"
	codeInvalidCatalogName    = "3D000"
	codeSerializationFailure  = "40001"
	codeCompletionUnknown     = "40003"
	codeDataCorrupted         = "XX001"
	codeDeadlockDetected      = "40P01"
	codeInsufficientPrivilege = "42501"
	codeDuplicateStatement    = "42P05"
	codeDiskFull              = "53100"
	codeTooManyConnections    = "53300"
	codeProgramLimit          = "54000"
	codeLockNotAvailable      = "55P03"
	codeQueryCanceled         = "57014"
)

// hasCode reports whether err is a server error with the given SQLSTATE.
func hasCode(err error, code string) bool {
	var pgErr *pgconn.PgError
	return errors.As(err, &pgErr) && pgErr.Code == code
}

// classifyTxError returns the outcome of a transaction and the error to report to the
// callers whose writes it contained.
func classifyTxError(err error) (txOutcome, error) {
	var notSent *notSentError
	var rejected *rejectedError
	var pgErr *pgconn.PgError
	switch {
	case err == nil:
		return txCommitted, nil
	case errors.As(err, &rejected):
		// A rejection, such as an idempotency key conflict, stores nothing. It still counts as
		// txCommitted, because the result is final.
		return txCommitted, rejected.err
	case errors.As(err, &notSent):
		return txNotSent, unavailable(err)
	case errors.Is(err, errStatementTimeout):
		return txLocked, unavailable(err)
	case errors.Is(err, errRolledBack):
		return txFailed, unavailable(err)
	case !errors.As(err, &pgErr) || pgErr.SeverityUnlocalized != "ERROR" || strings.HasPrefix(pgErr.Code, "08"):
		// Only an ERROR from PostgreSQL itself shows that the transaction rolled back. A
		// network error or a FATAL error can occur after a successful commit. SQLSTATE class
		// 08 (connection exception) comes from a connection pooler that lost its connection
		// to PostgreSQL, which can also happen after the commit.
		return txUnknown, fmt.Errorf("%w: %w", backlog.ErrOutcomeUnknown, err)
	}
	return classifyRollback(pgErr, err)
}

// classifyRollback classifies an error of severity ERROR.
func classifyRollback(pgErr *pgconn.PgError, err error) (txOutcome, error) {
	var commitErr *commitError
	switch pgErr.Code {
	case codeLockNotAvailable, codeDeadlockDetected, codeSerializationFailure, codeSendsPending:
		return txLocked, unavailable(err)
	case codeCompletionUnknown:
		return txUnknown, fmt.Errorf("%w: %w", backlog.ErrOutcomeUnknown, err)
	case codeDiskFull:
		return txFailed, fmt.Errorf("%w: %w", backlog.ErrDiskFull, err)
	case codeProgramLimit:
		// NOTIFY appends to the notification queue only at commit, so this code indicates a
		// full queue only if COMMIT returned it.
		if errors.As(err, &commitErr) {
			return txFailed, fmt.Errorf("%w: %w", backlog.ErrNotificationQueueFull, err)
		}
	}
	switch pgErr.Code[:min(2, len(pgErr.Code))] {
	case "21", "22", "23", "40", "44", "54", "P0", "XX", "FN":
		// A single item can cause these SQLSTATE classes: cardinality violation (21), data
		// exception (22), constraint violation (23), transaction rollback (40), check
		// option violation (44), program limit (54), PL/pgSQL error (P0) and Fanfare's own
		// errors (FN). Internal errors (XX) are included because a corrupt page may affect only
		// one stream, and writes to other streams should still succeed.
		return txDataError, fmt.Errorf("%w: %w", backlog.ErrRejected, err)
	}
	return txFailed, unavailable(err)
}

func unavailable(err error) error { return fmt.Errorf("%w: %w", backlog.ErrUnavailable, err) }

// classifyStartupError wraps connection failures in backlog.ErrUnavailable. Callers
// retry startup on that error and give up on any other.
func classifyStartupError(err error) error {
	var pgErr *pgconn.PgError
	var netErr *net.OpError
	switch {
	case err == nil, errors.Is(err, backlog.ErrUnavailable):
		return err
	case errors.As(err, &pgErr):
		if !isTransientCode(pgErr.Code) {
			return err
		}
		return unavailable(err)
	case isTLSAlert(err):
		return err // a retry would be rejected again
	case errors.As(err, &netErr), errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF),
		errors.Is(err, pgconn.ErrConnClosed):
		return unavailable(err)
	}
	return err
}

// isTransientCode reports whether a SQLSTATE indicates a temporary condition: shutdown,
// startup or crash recovery (57P), a connection pooler that cannot reach PostgreSQL (08),
// exhausted resources (53), or a transaction that the server ended because it stalled.
func isTransientCode(code string) bool {
	if code == codeIdleInTxTimeout || code == codeTransactionTimeout {
		return true
	}
	return code != codeProtocolViolation && (strings.HasPrefix(code, "57P") || strings.HasPrefix(code, "08") || strings.HasPrefix(code, "53"))
}

// lacksRequiredTLS reports whether connecting failed only because the server offers no TLS or no
// channel binding, for which pgx has no error types. An attempt that failed in another way, such
// as the fallback of sslmode=prefer or another host, may succeed later.
func lacksRequiredTLS(err error) bool {
	_, refused := errors.AsType[*pgconn.PgError](err)
	_, unreachable := errors.AsType[net.Error](err)
	return !refused && !unreachable && !errors.Is(err, io.EOF) && !errors.Is(err, io.ErrUnexpectedEOF) &&
		(strings.Contains(err.Error(), "server refused TLS connection") || strings.Contains(err.Error(), "channel binding required"))
}

// isTLSAlert reports whether the server rejected the TLS handshake, for example because
// of an untrusted client certificate.
func isTLSAlert(err error) bool {
	// crypto/tls exposes a peer's alert only through this Op string.
	var netErr *net.OpError
	return errors.As(err, &netErr) && netErr.Op == "remote error"
}
