package pgbacklog

import (
	"cmp"
	"fmt"
	"net"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/fanfare-io/fanfare/backlog/pgurl"
)

// RedactURL returns the hosts and the database that url selects, without user, password and
// parameters. Like a connection, it also takes them from parameters and PG* variables.
func RedactURL(url string) string {
	cfg, err := pgconn.ParseConfig(url)
	if err != nil || pgurl.CheckEscaping(url) != nil {
		return "PostgreSQL"
	}
	hosts := []string{net.JoinHostPort(cfg.Host, fmt.Sprint(cfg.Port))}
	for _, fallback := range cfg.Fallbacks {
		hosts = append(hosts, net.JoinHostPort(fallback.Host, fmt.Sprint(fallback.Port)))
	}
	return "postgres://" + strings.Join(slices.Compact(hosts), ",") + "/" + cmp.Or(cfg.Database, cfg.User)
}
