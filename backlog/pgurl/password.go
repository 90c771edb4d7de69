package pgurl

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"

	"github.com/jackc/pgpassfile"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/fanfare-io/fanfare/backlog/textfile"
)

// defaultSocketDirectories are those of common builds of libpq, which calls its own "localhost".
var defaultSocketDirectories = []string{"/var/run/postgresql", "/run/postgresql", "/tmp", "/private/tmp"}

// UsePasswordFile makes config, which was parsed from connString, find passwords as libpq does
// (https://www.postgresql.org/docs/current/libpq-pgpass.html). pgx would send the first host's
// password to every host, and match neither a default database nor a socket's directory.
func UsePasswordFile(config *pgconn.Config, connString string) error {
	s, err := resolveSettings(connString)
	if err != nil || s.get("password", "PGPASSWORD") != "" {
		return err
	}
	file, _ := textfile.ReadBytes(cmp.Or(s.get("passfile", "PGPASSFILE"), defaultPasswordFile())) // the file is optional
	passfile, err := pgpassfile.ParsePassfile(bytes.NewReader(textfile.Decode(file)))
	if err != nil {
		return fmt.Errorf("read password file: %w", err)
	}
	if len(passfile.Entries) == 0 {
		return nil
	}
	hosts := attempts(config)
	passwords := make([]string, len(hosts))
	for i, host := range hosts {
		passwords[i] = findPassword(passfile, host, cmp.Or(config.Database, config.User), config.User)
	}
	config.Password = passwords[0]
	if slices.ContainsFunc(passwords, func(password string) bool { return password != passwords[0] }) {
		choosePassword(config, hosts, passwords)
	}
	return nil
}

func findPassword(passfile *pgpassfile.Passfile, host *pgconn.FallbackConfig, database, user string) string {
	port := strconv.Itoa(int(host.Port))
	find := func(name string) string { return passfile.FindPassword(name, port, database, user) }
	if network, _ := pgconn.NetworkAddress(host.Host, host.Port); network != "unix" {
		return find(host.Host)
	}
	// Which directory is the default depends on the build, so try the other name too.
	if slices.Contains(defaultSocketDirectories, host.Host) {
		for _, entry := range passfile.Entries {
			line := pgpassfile.Passfile{Entries: []*pgpassfile.Entry{entry}}
			if password := cmp.Or(line.FindPassword("localhost", port, database, user), line.FindPassword(host.Host, port, database, user)); password != "" {
				return password
			}
		}
	}
	return cmp.Or(find(host.Host), find("localhost"))
}

// choosePassword sets the password of each connection attempt to that of its host. pgx does not say
// which host it has dialed, so the function remembers the addresses that each name resolves to.
func choosePassword(config *pgconn.Config, hosts []*pgconn.FallbackConfig, passwords []string) {
	var resolved sync.Map // from a host name to its addresses
	lookup := config.LookupFunc
	config.LookupFunc = func(ctx context.Context, host string) ([]string, error) {
		addresses, err := lookup(ctx, host)
		resolved.Store(host, addresses)
		return addresses, err
	}
	isDialed := func(host *pgconn.FallbackConfig, conn net.Conn) bool {
		remote, isTCP := conn.RemoteAddr().(*net.TCPAddr)
		if !isTCP {
			_, path := pgconn.NetworkAddress(host.Host, host.Port)
			return path == conn.RemoteAddr().String()
		}
		// A proxy can serve several names on one address, and tell them apart by SNI.
		if tlsConn, ok := conn.(*tls.Conn); ok && !slices.Contains([]string{"", host.Host}, tlsConn.ConnectionState().ServerName) {
			return false
		}
		value, _ := resolved.Load(host.Host)
		addresses, _ := value.([]string)
		return remote.Port == int(host.Port) && slices.ContainsFunc(addresses, func(address string) bool {
			ip, err := netip.ParseAddr(address)
			return err == nil && remote.IP.Equal(ip.AsSlice())
		})
	}
	config.AfterNetConnect = func(_ context.Context, attempt *pgconn.Config, conn net.Conn) (net.Conn, error) {
		attempt.Password = ""
		if i := slices.IndexFunc(hosts, func(host *pgconn.FallbackConfig) bool { return isDialed(host, conn) }); i >= 0 {
			attempt.Password = passwords[i]
		}
		return conn, nil
	}
}
