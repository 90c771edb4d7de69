package pgurl

import (
	"bytes"
	"cmp"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"

	"github.com/jackc/pgservicefile"

	"github.com/fanfare-io/fanfare/backlog/textfile"
)

// CheckFiles explains why pgx, which reads the service file and the TLS files by itself, would
// refuse them or miss a certificate. Call it before parsing connString.
func CheckFiles(connString string) error {
	s, err := resolveSettings(connString)
	if err != nil || s.get("sslmode", "PGSSLMODE") == "disable" {
		return err
	}
	for _, name := range []string{"sslrootcert", "sslcert", "sslkey"} {
		if err := textfile.CheckPlainPEM(s.get(name, "PG"+strings.ToUpper(name))); err != nil {
			return fmt.Errorf("cannot use the database's %s file: %w", name, err)
		}
	}
	return nil
}

// settings holds the parameters of a connection string and of its service. pgx does not reveal
// which files they name, or where a password came from.
type settings map[string]string

// get returns a parameter, or else its environment variable, in libpq's order of precedence.
func (s settings) get(name, variable string) string {
	if value, set := s[name]; set {
		return value
	}
	return os.Getenv(variable)
}

var (
	// urlParts captures the password and the query.
	urlParts     = regexp.MustCompile(`(?s)^postgres(?:ql)?://(?:[^:@/]*(?::([^@/]*))?@)?[^?]*\??(.*)`)
	keywordValue = regexp.MustCompile(`(?s)(\w+)\s*=\s*(?:'((?:[^'\\]|\\.)*)'|((?:[^\s\\]|\\.)*))`)
	escaped      = regexp.MustCompile(`(?s)\\(.)`)
)

// resolveSettings leaves it to pgx to report a malformed string, a missing file or a missing service.
func resolveSettings(connString string) (settings, error) {
	s := settings{}
	if parts := urlParts.FindStringSubmatch(connString); parts != nil {
		if parts[1] != "" {
			s["password"] = parts[1]
		}
		for parameter := range strings.SplitSeq(parts[2], "&") {
			name, value, _ := strings.Cut(parameter, "=")
			s[name], _ = url.PathUnescape(value)
		}
	} else {
		for _, m := range keywordValue.FindAllStringSubmatch(connString, -1) {
			s[m[1]] = escaped.ReplaceAllString(m[2]+m[3], "$1")
		}
	}
	name := s.get("service", "PGSERVICE")
	if name == "" {
		return s, nil
	}
	path := cmp.Or(s.get("servicefile", "PGSERVICEFILE"), inHome(".pg_service.conf"))
	file, _ := textfile.ReadBytes(path)
	if !bytes.Equal(file, textfile.Decode(file)) {
		return nil, fmt.Errorf("service file %s has a byte order mark; save it as UTF-8 without one", path)
	}
	if services, err := pgservicefile.ParseServicefile(bytes.NewReader(file)); err == nil {
		if service, err := services.GetService(name); err == nil {
			for key, value := range service.Settings {
				if _, set := s[key]; !set {
					s[key] = value
				}
			}
		}
	}
	return s, nil
}

func defaultPasswordFile() string {
	if runtime.GOOS == "windows" {
		return filepath.Join(os.Getenv("APPDATA"), "postgresql", "pgpass.conf")
	}
	return inHome(".pgpass")
}

func inHome(name string) string {
	home, err := os.UserHomeDir()
	if err != nil {
		return ""
	}
	return filepath.Join(home, name)
}
