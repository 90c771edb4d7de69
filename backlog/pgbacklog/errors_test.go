package pgbacklog

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http/httptest"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestClassifyTxError(t *testing.T) {
	for _, test := range []struct {
		name    string
		err     error
		outcome txOutcome
		want    error // if nil, expect an error that is neither ErrUnavailable nor ErrOutcomeUnknown
	}{
		{"no connection", &notSentError{errors.New("connection refused")}, txNotSent, backlog.ErrUnavailable},
		{"server starting up", &notSentError{serverError("FATAL", "57P03")}, txNotSent, backlog.ErrUnavailable},
		{"lock timeout", serverError("ERROR", "55P03"), txLocked, backlog.ErrUnavailable},
		{"lock timeout during commit", &commitError{serverError("ERROR", "55P03")}, txLocked, backlog.ErrUnavailable},
		{"deadlock", fmt.Errorf("wrapped: %w", serverError("ERROR", "40P01")), txLocked, backlog.ErrUnavailable},
		{"serialization failure", serverError("ERROR", "40001"), txLocked, backlog.ErrUnavailable},
		{"notification queue full", &commitError{serverError("ERROR", "54000")}, txFailed, backlog.ErrNotificationQueueFull},
		{"row too large", serverError("ERROR", "54000"), txDataError, nil},
		{"invalid encoding", serverError("ERROR", "22021"), txDataError, nil},
		{"check constraint violation", serverError("ERROR", "23514"), txDataError, nil},
		{"damaged data", serverError("ERROR", "XX001"), txDataError, nil},
		{"read only", serverError("ERROR", "25006"), txFailed, backlog.ErrUnavailable},
		{"disk full", serverError("ERROR", "53100"), txFailed, backlog.ErrDiskFull},
		{"disk full during commit", &commitError{serverError("ERROR", "53100")}, txFailed, backlog.ErrDiskFull},
		{"disk full before the first statement", &notSentError{serverError("FATAL", "53100")}, txNotSent, backlog.ErrUnavailable},
		{"query canceled", serverError("ERROR", "57014"), txFailed, backlog.ErrUnavailable},
		{"statement timeout", fmt.Errorf("%w: %w", errStatementTimeout, serverError("ERROR", "57014")), txLocked, backlog.ErrUnavailable},
		{"permission denied", serverError("ERROR", "42501"), txFailed, backlog.ErrUnavailable},
		{"commit rolled back", errRolledBack, txFailed, backlog.ErrUnavailable},
		{"session terminated", serverError("FATAL", "57P01"), txUnknown, backlog.ErrOutcomeUnknown},
		{"pooler lost its server connection", serverError("ERROR", "08006"), txUnknown, backlog.ErrOutcomeUnknown},
		{"completion unknown", serverError("ERROR", "40003"), txUnknown, backlog.ErrOutcomeUnknown},
		{"connection lost", errors.New("unexpected EOF"), txUnknown, backlog.ErrOutcomeUnknown},
		{"deadline exceeded", context.DeadlineExceeded, txUnknown, backlog.ErrOutcomeUnknown},
		{"translated severity", localizedError("FEHLER", "ERROR", "53100"), txFailed, backlog.ErrDiskFull},
		{"empty SQLSTATE", serverError("ERROR", ""), txFailed, backlog.ErrUnavailable},
	} {
		t.Run(test.name, func(t *testing.T) {
			outcome, err := classifyTxError(test.err)
			require.Equal(t, test.outcome, outcome)
			if test.want != nil {
				require.ErrorIs(t, err, test.want)
			}
			if test.want == nil {
				require.Error(t, err)
				require.NotErrorIs(t, err, backlog.ErrUnavailable)
				require.NotErrorIs(t, err, backlog.ErrOutcomeUnknown)
			}
		})
	}
	outcome, err := classifyTxError(nil)
	require.Equal(t, txCommitted, outcome)
	require.NoError(t, err)
}

func localizedError(severity, unlocalized, code string) error {
	return &pgconn.PgError{Severity: severity, SeverityUnlocalized: unlocalized, Code: code}
}

// Startup retries only after transient errors.
func TestClassifyStartupError(t *testing.T) {
	networkError := func(op string, err error) error {
		return fmt.Errorf("connect: %w", &net.OpError{Op: op, Net: "tcp", Err: err})
	}
	for _, test := range []struct {
		name      string
		err       error
		transient bool
	}{
		{"already marked as unavailable", unavailable(errors.New("down")), true},
		{"shutting down", serverError("FATAL", "57P01"), true},
		{"idle transaction ended", serverError("FATAL", "25P03"), true},
		{"transaction timeout", serverError("FATAL", "25P04"), true},
		{"crashed", serverError("FATAL", "57P02"), true},
		{"starting up", fmt.Errorf("wrapped: %w", serverError("FATAL", "57P03")), true},
		{"too many sessions", serverError("FATAL", "53300"), true},
		{"pooler lost its server connection", serverError("ERROR", "08006"), true},
		{"pooler rejects startup parameters", serverError("FATAL", "08P01"), false},
		{"wrong password", serverError("FATAL", "28P01"), false},
		{"database does not exist", serverError("FATAL", "3D000"), false},
		{"permission denied", serverError("ERROR", "42501"), false},
		{"canceled", serverError("ERROR", "57014"), false},
		{"EOF", io.EOF, true},
		{"unexpected EOF", fmt.Errorf("wrapped: %w", io.ErrUnexpectedEOF), true},
		{"connection refused", networkError("dial", syscall.ECONNREFUSED), true},
		{"connection reset", networkError("read", syscall.ECONNRESET), true},
		{"broken pipe", networkError("write", syscall.EPIPE), true},
		{"TLS alert", networkError("remote error", tls.AlertError(42)), false}, // 42 is bad_certificate
		{"unrecognized error", errors.New("other"), false},
	} {
		t.Run(test.name, func(t *testing.T) {
			err := classifyStartupError(test.err)
			require.ErrorIs(t, err, test.err)
			require.Equal(t, test.transient, errors.Is(err, backlog.ErrUnavailable))
		})
	}
	require.NoError(t, classifyStartupError(nil))
}

// A TLS alert is reported as a net.OpError. Unlike other network errors, it is
// permanent and must not be retried.
func TestOpen_MissingClientCertificate(t *testing.T) {
	t.Parallel()
	certSource := httptest.NewTLSServer(nil)
	defer certSource.Close()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer listener.Close()
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			go serveMutualTLS(conn, certSource.TLS.Certificates)
		}
	}()
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	url := fmt.Sprintf("postgres://u@%s/d?sslmode=require", listener.Addr())
	_, openErr := Open(ctx, Config{URL: url})
	for name, err := range map[string]error{"Open": openErr, "Migrate": Migrate(ctx, url, "", nil)} {
		require.True(t, isTLSAlert(err), name)
		require.NotErrorIs(t, err, backlog.ErrUnavailable, name)
	}
}

// serveMutualTLS accepts PostgreSQL's SSLRequest and then runs a TLS handshake that fails
// unless the client presents a certificate.
func serveMutualTLS(conn net.Conn, certs []tls.Certificate) {
	defer conn.Close()
	if _, err := io.ReadFull(conn, make([]byte, 8)); err != nil { // SSLRequest
		return
	}
	if _, err := conn.Write([]byte("S")); err != nil { // "S" means that TLS is supported
		return
	}
	_ = tls.Server(conn, &tls.Config{Certificates: certs, ClientAuth: tls.RequireAnyClientCert}).Handshake()
	_, _ = io.Copy(io.Discard, conn)
}
