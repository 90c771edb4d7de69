package pgurl

import (
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
)

// securityOptions lists the libpq options that demand protection and that pgx does not implement
// (https://www.postgresql.org/docs/current/libpq-envars.html).
var securityOptions = []struct {
	name, variable string
	// enforce reports whether connections will honor a value. It is nil if they honor none.
	enforce func(config *pgconn.Config, value string) bool
	remedy  string
}{
	{"gssencmode", "PGGSSENCMODE", func(_ *pgconn.Config, value string) bool { return isIgnorable("gssencmode", value) },
		"use sslmode=verify-full with gssencmode=disable"},
	{"requiressl", "PGREQUIRESSL", meetsRequireSSL, "use sslmode=require or verify-full"},
	{"ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION", setMinTLSVersion, "use TLSv1.2 or TLSv1.3"},
	{"sslcrl", "PGSSLCRL", nil, "unset it to connect without checking for revoked certificates"},
	{"sslcrldir", "PGSSLCRLDIR", nil, "unset it to connect without checking for revoked certificates"},
	{"requirepeer", "PGREQUIREPEER", nil, "unset it, and restrict write access to the socket's directory"},
}

// EnforceSecurityOptions applies the libpq security options that pgx lacks and removes them from
// config. It returns an error for an option that cannot be honored. Call it before
// RemoveClientOptions.
//
// pgx ignores these options in the environment. From other sources it sends them to the server,
// which refuses them only after authentication, and which an impostor would not do at all. As in
// libpq, the connection string and the service file override the environment.
func EnforceSecurityOptions(config *pgconn.Config) error {
	for _, option := range securityOptions {
		source := option.name
		value, set := config.RuntimeParams[option.name]
		if !set {
			source, value = option.variable, os.Getenv(option.variable)
		}
		if value != "" && (option.enforce == nil || !option.enforce(config, value)) {
			return fmt.Errorf("unsupported PostgreSQL security setting %s=%q; %s", source, value, option.remedy)
		}
		delete(config.RuntimeParams, option.name)
	}
	if config.SSLNegotiation == "direct" && allowsPlaintext(config) {
		return errors.New("sslnegotiation=direct conflicts with an sslmode that allows plaintext; use sslmode=require or verify-full")
	}
	return nil
}

// attempts returns every combination of address and TLS setting that pgx may try.
func attempts(config *pgconn.Config) []*pgconn.FallbackConfig {
	return append([]*pgconn.FallbackConfig{{Host: config.Host, Port: config.Port, TLSConfig: config.TLSConfig}}, config.Fallbacks...)
}

func meetsRequireSSL(config *pgconn.Config, value string) bool {
	return value == "0" || !allowsPlaintext(config)
}

func allowsPlaintext(config *pgconn.Config) bool {
	return slices.ContainsFunc(attempts(config), func(a *pgconn.FallbackConfig) bool {
		network, _ := pgconn.NetworkAddress(a.Host, a.Port)
		return network != "unix" && a.TLSConfig == nil
	})
}

func setMinTLSVersion(config *pgconn.Config, value string) bool {
	switch strings.ToLower(value) {
	case "tlsv1", "tlsv1.1", "tlsv1.2": // crypto/tls requires TLS 1.2 by default
		return true
	case "tlsv1.3":
		for _, a := range attempts(config) {
			if a.TLSConfig != nil {
				a.TLSConfig.MinVersion = tls.VersionTLS13
			}
		}
		return true
	}
	return false
}
