package cli

import (
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/pflag"
)

// minSecretBytes is the length of the shortest key that Fanfare accepts. Tokens are longer.
const minSecretBytes = 32

// quoteArgument quotes an argument for an error message, unless it may be a misplaced secret.
func quoteArgument(arg string) string {
	if len(arg) >= minSecretBytes || isConnectionString(arg) {
		return "(not shown, because it may contain a secret)"
	}
	return strconv.Quote(arg)
}

// pathPattern matches what Base64 and random passwords practically never are: a lowercase name with
// a slash, or an absolute path with a character that Base64 lacks.
var pathPattern = regexp.MustCompile(`^([a-z0-9_.:~-]*/[a-z0-9_.:#/-]+|/[\w/]*[_.-][\w./-]*)$`)

// isPath reports whether value names a file, which may be unreadable or not mounted.
func isPath(value string) bool {
	_, err := os.Lstat(value)
	return err == nil || pathPattern.MatchString(value)
}

// checkSecretPath fails if a flag that takes the path of a secret may hold the secret itself. If it
// succeeds, errors may quote the path.
func checkSecretPath(flag, value, path string) error {
	_, err := os.Lstat(path)
	if len(value) < minSecretBytes || isPath(path) {
		return nil
	}
	remedy := fmt.Sprintf("this flag and %s take a path, not the file's contents", envVarName(flag))
	if flag == "jwt-secret-file" || flag == tokenFileFlag {
		remedy += ", which belong in " + envVarName(strings.TrimSuffix(flag, "-file"))
	}
	return fmt.Errorf("--%s: %w (the value is not shown, because it may be a secret); %s", flag, errors.Unwrap(err), remedy)
}

var connectionStringPattern = regexp.MustCompile(`(?i)` +
	`^\W*(jdbc:)?postgres[\w+]*://` + // a PostgreSQL URL
	`|://[^/]*:.*@` + // any URL with a password
	`|^[\w.]+:[^/\\]+@` + // the same without a scheme
	`|(^|[\s;?&])(password|pwd)\s*=`) // keywords and values

// isConnectionString reports whether value describes a connection to a database, in the syntax of
// any common driver.
func isConnectionString(value string) bool {
	return !strings.HasPrefix(value, "unix:") && connectionStringPattern.MatchString(value)
}

// checkMisplacedConnectionString rejects a connection string in the flags that users mistake for
// --store. Its password would otherwise end up in DNS queries, file names and the startup banner.
func checkMisplacedConnectionString(flags *pflag.FlagSet) error {
	for _, flag := range []struct{ name, takes string }{
		{"server", "the address of a Fanfare server, such as " + defaultAddress},
		{"data-dir", "a directory"},
		{"schema", "the name of a schema"},
	} {
		values, _ := flags.GetStringArray(flag.name) // each call fails unless the flag has that type
		value, _ := flags.GetString(flag.name)
		if slices.ContainsFunc(append(values, value), isConnectionString) {
			return usagef("--%s takes %s, not a connection string; a database URL belongs in the server's --store", flag.name, flag.takes)
		}
	}
	return nil
}
