package cli

import (
	"crypto/tls"
	"log/slog"
	"slices"
	"strings"

	"github.com/spf13/pflag"
	"google.golang.org/grpc/credentials"

	"github.com/fanfare-io/fanfare/service/app"
)

// serverTLS holds the flags that enable TLS on the ports of "fanfare serve" and "fanfare
// edge".
type serverTLS struct {
	files app.TLSFiles
	// certificates and config are set by load. They are nil if TLS is disabled.
	certificates *app.Certificates
	config       *tls.Config
}

func (o *serverTLS) addFlags(f *pflag.FlagSet) {
	f.StringVar(&o.files.Cert, "tls-cert-file", "", "serve TLS with the PEM certificate chain at `PATH`; certificate and key files are reloaded when they change")
	f.StringVar(&o.files.Key, "tls-key-file", "", "`PATH` of the PEM private key for --tls-cert-file")
	f.StringVar(&o.files.CA, "tls-client-ca-file", "", "require client certificates issued by a CA in the PEM file at `PATH`")
}

func (o *serverTLS) load(logger *slog.Logger) error {
	switch {
	case o.files == app.TLSFiles{}:
		return nil
	case o.files.Cert == "" || o.files.Key == "":
		return usagef("serving TLS requires both --tls-cert-file and --tls-key-file")
	}
	certificates, err := loadCertificates(o.files, "tls-key-file", logger)
	if err != nil {
		return usagef("%v", err)
	}
	o.certificates = certificates
	o.config = certificates.ServerConfig()
	return nil
}

// clientTLS holds the flags that secure connections to --server. The flag names differ
// from the serverTLS flag names, because "fanfare edge" is both a server and a client.
type clientTLS struct {
	enabled    bool
	files      app.TLSFiles
	serverName string
	// certificates is set by the credentials method if TLS is in use.
	certificates *app.Certificates
}

func (o *clientTLS) addFlags(f *pflag.FlagSet) {
	f.BoolVar(&o.enabled, "tls", false, "connect to --server with TLS, unless it is a Unix socket")
	f.StringVar(&o.files.CA, "tls-ca-file", "", "verify the server's certificate with the CAs in the PEM file at `PATH` instead of the system's CAs; implies --tls")
	f.StringVar(&o.files.Cert, "tls-client-cert-file", "", "present the PEM client certificate at `PATH` to the server; implies --tls")
	f.StringVar(&o.files.Key, "tls-client-key-file", "", "`PATH` of the PEM private key for --tls-client-cert-file")
	f.StringVar(&o.serverName, "tls-server-name", "", "verify the server's certificate against `NAME` instead of the host in --server; implies --tls")
}

// appliesTo reports whether connections to server use TLS.
func (o *clientTLS) appliesTo(server string) bool {
	network, _ := networkAddress(server)
	return *o != clientTLS{} && network != "unix"
}

// credentials loads the TLS files and returns gRPC transport credentials. It returns nil
// if none of the servers is reached over TLS.
func (o *clientTLS) credentials(logger *slog.Logger, servers ...string) (credentials.TransportCredentials, error) {
	if (o.files.Cert == "") != (o.files.Key == "") {
		return nil, usagef("--tls-client-cert-file and --tls-client-key-file must be set together")
	}
	if !slices.ContainsFunc(servers, o.appliesTo) {
		return nil, nil
	}
	certificates, err := loadCertificates(o.files, "tls-client-key-file", logger)
	if err != nil {
		return nil, usagef("%v", err)
	}
	o.certificates = certificates
	return certificates.ClientCredentials(o.serverName), nil
}

// loadCertificates reads the files. keyFlag is the flag that gave the path of the private key.
func loadCertificates(files app.TLSFiles, keyFlag string, logger *slog.Logger) (*app.Certificates, error) {
	if err := checkSecretPath(keyFlag, files.Key, files.Key); err != nil {
		return nil, err
	}
	return app.LoadCertificates(files, logger)
}

// tlsRemedy suggests a fix for a failed connection. It matches on the error message,
// because grpc-go reports the cause only as text.
func tlsRemedy(cause string) string {
	switch {
	case strings.Contains(cause, "does not look like a TLS handshake"):
		return "the server does not use TLS, so check --server or remove the TLS options"
	case strings.Contains(cause, "certificate is valid for"), strings.Contains(cause, "IP SANs"):
		return "set --tls-server-name to a name in the server's certificate"
	default:
		return "check --server, --tls-ca-file and, if the server requires a client certificate, --tls-client-cert-file"
	}
}
