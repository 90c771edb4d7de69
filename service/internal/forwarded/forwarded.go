// Package forwarded recognizes requests that a proxy has relayed.
//
// A server trusts callers without a token only because they can reach its loopback address or
// Unix socket, and a proxy extends that reach to the proxy's clients. Any client can forge these
// headers, so use them only to refuse requests.
package forwarded

import (
	"fmt"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/fanfare-io/fanfare/backlog/weborigin"
)

// Header returns the values of an HTTP header or of a gRPC metadata key, whatever the name's case.
type Header func(name string) []string

// addressHeaders hold the addresses of the client and of any earlier proxies. All but the first two survive
// a second proxy that replaces X-Forwarded-For with the loopback address of the first.
var addressHeaders = []string{"X-Forwarded-For", "Forwarded", "X-Real-Ip", "Cf-Connecting-Ip", "True-Client-Ip", "X-Envoy-External-Address"}

const hostHeader = "X-Forwarded-Host"

// Any reports whether the headers show a proxy, wherever its client is.
func Any(header Header) bool {
	present := func(name string) bool { return len(header(name)) > 0 }
	return slices.ContainsFunc(addressHeaders, present) || present(hostHeader) || present("Via")
}

// Check returns an error, which names the remedy, if the headers show that a proxy's client is on
// another machine.
func Check(header Header) error {
	_, err := check(header)
	return err
}

// CheckHTTP is like [Check], but also recognizes nginx, which by default adds no header and
// replaces Host.
func CheckHTTP(r *http.Request) error {
	if hasAddress, err := check(r.Header.Values); hasAddress || err != nil {
		return err
	}
	// Before version 1.29.7, nginx sends HTTP/1.0 with a header that HTTP/1.0 does not need.
	if !r.ProtoAtLeast(1, 1) && strings.EqualFold(r.Header.Get("Connection"), "close") {
		return unknownClientError(`HTTP/1.0 with "Connection: close", as nginx sends it`)
	}
	// A page that requested its own origin shows the proxy's name in Referer.
	if r.Header.Get("Sec-Fetch-Site") == "same-origin" {
		if page, err := url.Parse(r.Referer()); err == nil && page.Host != "" && !isLocal(page.Host) {
			return unknownClientError(fmt.Sprintf("a page of %.100q", page.Host))
		}
	}
	return nil
}

func check(header Header) (hasAddress bool, err error) {
	for _, name := range addressHeaders {
		// Check every hop, because a proxy appends to the addresses that its client sent.
		for _, address := range addresses(name, header(name)) {
			if !IsLoopback(address) {
				return true, fmt.Errorf("forwarded request refused: a proxy sent it for %.100q (%s), but this server has no keys; %s", address, name, remedy)
			}
			hasAddress = true
		}
	}
	if !hasAddress {
		for _, host := range header(hostHeader) {
			if !isLocal(host) {
				return false, unknownClientError(fmt.Sprintf("%s %.100q", hostHeader, host))
			}
		}
	}
	return hasAddress, nil
}

const remedy = "require tokens with the --jwt-* flags, or pass --insecure-allow-remote to serve anyone"

func unknownClientError(evidence string) error {
	return fmt.Errorf("forwarded request refused: a proxy sent it for an unknown client (%s), but this server has no keys; %s; "+
		"a proxy for local clients must set X-Forwarded-For", evidence, remedy)
}

// addresses returns the addresses in the values of one of the addressHeaders.
func addresses(name string, values []string) (list []string) {
	for _, value := range values {
		for _, element := range strings.FieldsFunc(value, func(r rune) bool { return strings.ContainsRune(",; \t", r) }) {
			if name != "Forwarded" {
				list = append(list, element)
			} else if parameter, address, _ := strings.Cut(element, "="); strings.EqualFold(parameter, "for") { // RFC 7239
				list = append(list, strings.Trim(address, `"`))
			}
		}
	}
	return list
}

// isLocal is like IsLoopback, but also accepts subdomains of localhost (RFC 6761, section 6.3).
func isLocal(hostport string) bool {
	return IsLoopback(hostport) || strings.HasSuffix(strings.ToLower(withoutPort(hostport)), ".localhost")
}

// IsLoopback reports whether a host, with an optional port, is localhost or a loopback
// address. It does not resolve names.
func IsLoopback(hostport string) bool {
	return weborigin.IsLoopbackHost(withoutPort(hostport))
}

func withoutPort(hostport string) string {
	if host, _, err := net.SplitHostPort(hostport); err == nil {
		return host
	}
	return strings.TrimSuffix(strings.TrimPrefix(hostport, "["), "]")
}
