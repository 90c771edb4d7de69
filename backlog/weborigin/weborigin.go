// Package weborigin converts allowed origins to the form that browsers send, and recognizes
// loopback hosts.
//
// This package is not part of the supported Go API and may change in any release.
package weborigin

import (
	"net/netip"
	"net/url"
	"regexp"
	"strconv"
	"strings"

	"golang.org/x/net/idna"
)

var (
	// pattern matches scheme://host[:port]. The host may start with "*." if at least two
	// DNS labels follow. The last label must then start with a letter, so that a wildcard
	// cannot match IP addresses.
	pattern = regexp.MustCompile(`^[a-z][a-z0-9+.-]*://([\w.~-]+|\[[0-9a-f:]+\]|\*(\.[\w-]+)+\.[a-z][\w-]*)(:[0-9]+)?$`)
	// hosts converts names as the WHATWG URL Standard does.
	hosts        = idna.New(idna.MapForLookup(), idna.StrictDomainName(false), idna.CheckHyphens(false))
	defaultPorts = map[string]uint64{"http": 80, "https": 443}
)

// Normalize returns an origin as it appears in the Origin header (RFC 6454, section 6.2): in
// lowercase ASCII, and without a default port. It also accepts "*", and a wildcard for subdomains
// as in https://*.example.com. It reports false for anything else.
func Normalize(origin string) (string, bool) {
	if origin == "*" {
		return origin, true
	}
	u, err := url.Parse(origin)
	if err != nil || !strings.EqualFold(origin, u.Scheme+"://"+u.Host) {
		return "", false
	}
	host, err := hosts.ToASCII(u.Hostname())
	if err != nil {
		return "", false
	}
	if ip, err := netip.ParseAddr(host); err == nil && ip.Is6() {
		host = "[" + ip.String() + "]"
	}
	if u.Port() != "" {
		port, err := strconv.ParseUint(u.Port(), 10, 16)
		if err != nil {
			return "", false
		}
		if port != defaultPorts[u.Scheme] {
			host += ":" + strconv.FormatUint(port, 10)
		}
	}
	origin = u.Scheme + "://" + host
	return origin, pattern.MatchString(origin)
}

// IsLoopbackHost reports whether host, which has no port or brackets, is localhost or a loopback
// address. It does not resolve names.
func IsLoopbackHost(host string) bool {
	address, err := netip.ParseAddr(host)
	return err == nil && address.Unmap().IsLoopback() || strings.EqualFold(host, "localhost")
}
