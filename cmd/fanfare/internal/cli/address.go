package cli

import (
	"net"
	"regexp"
	"strconv"
	"strings"

	"google.golang.org/grpc/resolver"
)

// hostPortPattern matches HOST[:PORT], and captures the port.
var hostPortPattern = regexp.MustCompile(`^(?:[\w.-]*|\[[\w:.%-]+\])(?::([0-9]+))?$`)

// checkServer rejects an address to which gRPC would try to connect forever, such as the tcp:// URL
// that Kubernetes puts in FANFARE_PORT.
func checkServer(server string) error {
	scheme, rest, isURL := strings.Cut(server, "://")
	// gRPC takes a target with an unknown scheme for a host name. In dns://HOST:PORT, it takes
	// the address for that of a DNS server, and has no name to look up.
	unknownScheme := resolver.Get(strings.ToLower(scheme)) == nil
	if isURL && (unknownScheme || scheme == "dns" && !strings.Contains(strings.TrimRight(rest, "/"), "/")) {
		scheme = scheme[strings.LastIndex(scheme, ",")+1:] // the URL may follow other addresses in a list
		address := strings.Trim(strings.ReplaceAll(server, scheme+"://", ""), "/")
		return usagef("invalid --server %q: use %s, without %s://", server, address, scheme)
	}
	address := strings.TrimPrefix(server, "dns:")
	switch {
	case isURL && scheme == "unix" && !strings.HasPrefix(rest, "/"):
		return usagef("invalid --server %q: use unix:///PATH with an absolute path", server)
	case strings.HasPrefix(server, "unix:"), strings.HasPrefix(server, "unix-abstract:"):
		return nil
	case isURL:
		_, address, _ = strings.Cut(rest, "/")
	}
	if match := hostPortPattern.FindStringSubmatch(address); match != nil {
		if port, err := strconv.ParseUint(match[1], 10, 16); match[1] == "" || err == nil && port > 0 {
			return nil
		}
	}
	if strings.Contains(address, ",") {
		return usagef("invalid --server %q: pass one address; only fanfare edge accepts a list, of HOST:PORT", server)
	}
	return usagef("invalid --server %q: use HOST:PORT, with a port from 1 to 65535 and nothing after it, or unix:///PATH", server)
}

// portHint suggests a correction for an address that passed checkServer but lacks a host or a port,
// or returns "".
func portHint(server string) string {
	if strings.Contains(server, "/") || strings.HasPrefix(server, "unix:") {
		return ""
	}
	if _, _, err := net.SplitHostPort(server); err == nil {
		return ""
	}
	host, port, _ := net.SplitHostPort(defaultAddress)
	if server != "" && strings.Trim(server, "0123456789") == "" {
		return "did you mean " + net.JoinHostPort(host, server) + "?"
	}
	return "the address has no port; did you mean " + net.JoinHostPort(strings.Trim(server, "[]"), port) + "?"
}
