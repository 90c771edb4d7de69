// Package pgurl handles the parameters of a PostgreSQL connection string, and the files that they name.
//
// This package is not part of the supported Go API and may change in any release.
package pgurl

import (
	"errors"
	"log/slog"
	"regexp"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
)

// IsURL reports whether a connection string is a URL, as opposed to keywords and values.
func IsURL(connString string) bool {
	return strings.HasPrefix(connString, "postgres://") || strings.HasPrefix(connString, "postgresql://")
}

// extraAt matches a URL with an "@" that neither ends the user information nor is in a parameter's value.
var extraAt = regexp.MustCompile(`^postgres(ql)?://[^@/]*[@/]([^?]*|[^?]*\?[^=]*)@`)

// CheckEscaping rejects a URL whose password has an unescaped "@" or "/". Like libpq, pgx would take
// the rest of the password for the host or the database, and errors would then quote it.
func CheckEscaping(url string) error {
	if extraAt.MatchString(url) {
		return errors.New(`database URL cannot be parsed; in the user, password and database, write "@" as %40 and "/" as %2F`)
	}
	return nil
}

// RemoveClientOptions deletes Prisma's and libpq's options from params, and returns their sorted
// names. pgx would send them to PostgreSQL, which would refuse the connection. Options that
// demand security stay, so that they fail instead of being ignored.
func RemoveClientOptions(params map[string]string) (removed []string) {
	for name, value := range params {
		if isIgnorable(name, value) {
			delete(params, name)
			removed = append(removed, name)
		}
	}
	slices.Sort(removed)
	return removed
}

func isIgnorable(name, value string) bool {
	switch name {
	case "schema", "pgbouncer", "connection_limit", "pool_timeout", "socket_timeout", "statement_cache_size":
		return true
	case "gssencmode":
		return value == "disable" || value == "prefer"
	default:
		return strings.HasPrefix(name, "keepalives")
	}
}

// LogClientOptions logs the options of url that RemoveClientOptions removes, if there are any.
func LogClientOptions(logger *slog.Logger, connection, url string) {
	if config, err := pgconn.ParseConfig(url); err == nil {
		if names := RemoveClientOptions(config.RuntimeParams); len(names) > 0 {
			logger.Info("ignoring client options in the database URL", "options", names, "connection", connection)
		}
	}
}

// IsRefusedParameter reports whether PostgreSQL refused a connection because of a startup parameter.
// Other errors share 42501, so it counts only if it comes from the code that applies settings.
func IsRefusedParameter(err error) bool {
	_, connecting := errors.AsType[*pgconn.ConnectError](err)
	e, ok := errors.AsType[*pgconn.PgError](err)
	return connecting && ok && (e.File == "guc.c" || slices.Contains([]string{"22023", "42601", "42704"}, e.Code))
}
