package app

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/credentials"

	"github.com/fanfare-io/fanfare/backlog/logsample"
	"github.com/fanfare-io/fanfare/backlog/textfile"
)

// TLSFiles names the PEM files of one side of a TLS connection. Empty names are skipped.
type TLSFiles struct {
	// Cert and Key hold this side's certificate chain and private key.
	Cert, Key string
	// CA holds the certificates that verify the peer.
	CA string
}

// Certificates supplies TLS settings from files, and checks the files for changes at each
// handshake. A change does not affect open connections. Certificates is safe for
// concurrent use.
type Certificates struct {
	files  TLSFiles
	logger *slog.Logger

	mu        sync.Mutex // guards the fields below
	material  tlsMaterial
	lastError string // the last reload error, kept so that a repeated error is logged only once
}

type tlsMaterial struct {
	fileInfos    []fs.FileInfo
	certificates []tls.Certificate
	authorities  *x509.CertPool
}

// LoadCertificates reads the files. If a later reload fails, the error is logged and the
// previous contents remain in use.
func LoadCertificates(files TLSFiles, logger *slog.Logger) (*Certificates, error) {
	material, err := files.load()
	if err != nil {
		return nil, err
	}
	return &Certificates{files: files, logger: logger, material: material}, nil
}

func (f TLSFiles) stat() (fileInfos []fs.FileInfo) {
	for _, path := range []string{f.Cert, f.Key, f.CA} {
		if info, err := os.Stat(path); err == nil {
			fileInfos = append(fileInfos, info)
		}
	}
	return fileInfos
}

func fileUnchanged(a, b fs.FileInfo) bool {
	return os.SameFile(a, b) && a.ModTime().Equal(b.ModTime()) && a.Size() == b.Size()
}

func (f TLSFiles) load() (tlsMaterial, error) {
	// Stat first, so that a write during the reads causes another reload.
	m := tlsMaterial{fileInfos: f.stat()}
	if f.Cert != "" {
		pair, err := f.loadKeyPair()
		if err != nil {
			return m, fmt.Errorf("cannot load TLS certificate %s with key %s: %w", f.Cert, f.Key, err)
		}
		m.certificates = []tls.Certificate{pair}
	}
	if f.CA != "" {
		text, err := textfile.ReadPEM(f.CA)
		if err != nil {
			return m, fmt.Errorf("cannot load TLS CA file %s: %w", f.CA, err)
		}
		m.authorities = x509.NewCertPool()
		if !m.authorities.AppendCertsFromPEM(text) {
			return m, fmt.Errorf("TLS CA file %s contains no PEM certificate", f.CA)
		}
	}
	return m, nil
}

func (f TLSFiles) loadKeyPair() (tls.Certificate, error) {
	chain, err := textfile.ReadPEM(f.Cert)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("certificate: %w", err)
	}
	key, err := textfile.ReadPEM(f.Key)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("key: %w", err)
	}
	return tls.X509KeyPair(chain, key)
}

func (c *Certificates) current() tlsMaterial {
	c.mu.Lock()
	defer c.mu.Unlock()
	if slices.EqualFunc(c.material.fileInfos, c.files.stat(), fileUnchanged) {
		return c.material
	}
	switch material, err := c.files.load(); {
	case err == nil:
		c.material, c.lastError = material, ""
		c.logger.Info("TLS files reloaded", "certificate", c.files.Cert, "ca", c.files.CA)
	case err.Error() != c.lastError:
		c.lastError = err.Error()
		c.logger.Warn("TLS reload failed; using the previous certificates", "error", err)
	}
	return c.material
}

// expiry returns the earliest expiry in the chain that the next handshake would present, or
// the zero time if c is nil or has no certificate.
func (c *Certificates) expiry() (earliest time.Time) {
	if c == nil || c.files.Cert == "" {
		return earliest
	}
	for _, der := range c.current().certificates[0].Certificate {
		if cert, err := x509.ParseCertificate(der); err == nil && (earliest.IsZero() || cert.NotAfter.Before(earliest)) {
			earliest = cert.NotAfter
		}
	}
	return earliest
}

// ServerConfig returns settings that offer HTTP/2 and HTTP/1.1. If a CA file is set,
// clients must present a certificate.
func (c *Certificates) ServerConfig() *tls.Config {
	return &tls.Config{GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
		m := c.current()
		config := &tls.Config{MinVersion: tls.VersionTLS12, Certificates: m.certificates, NextProtos: []string{"h2", "http/1.1"}}
		if m.authorities != nil {
			config.ClientAuth, config.ClientCAs = tls.RequireAndVerifyClientCert, m.authorities
			// With session tickets, a client could resume a TLS session even after the
			// client's CA was removed from the CA file.
			config.SessionTicketsDisabled = true
		}
		return config, nil
	}}
}

// ServerCredentials returns gRPC credentials that log a sample of failed handshakes. The
// log is needed for diagnosis, because a rejected client often sees only a broken
// connection.
func ServerCredentials(config *tls.Config, logger *slog.Logger) credentials.TransportCredentials {
	return serverCredentials{credentials.NewTLS(config), logger, new(logsample.Sampler)}
}

type serverCredentials struct {
	credentials.TransportCredentials
	logger  *slog.Logger
	sampler *logsample.Sampler
}

func (c serverCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.TransportCredentials.ServerHandshake(raw)
	// Log only TLS errors. A TCP health probe also fails the handshake, but with a network
	// error.
	if err != nil && strings.Contains(err.Error(), "tls: ") {
		c.sampler.Log(context.Background(), c.logger, slog.LevelWarn, "TLS handshake failed", "peer.address", raw.RemoteAddr().String(), "error", err)
	}
	return conn, info, err
}

func (c serverCredentials) Clone() credentials.TransportCredentials {
	return serverCredentials{c.TransportCredentials.Clone(), c.logger, c.sampler}
}

// ClientCredentials returns gRPC credentials that verify the server against the CA file.
// Without a CA file, the system's root certificates are used. serverName defaults to the
// host that is dialed.
func (c *Certificates) ClientCredentials(serverName string) credentials.TransportCredentials {
	return clientCredentials{credentials.NewTLS(nil), c, serverName}
}

// clientCredentials builds a tls.Config for each connection, because crypto/tls has no
// callback for a client's root certificates.
type clientCredentials struct {
	credentials.TransportCredentials
	source     *Certificates
	serverName string
}

func (c clientCredentials) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	m := c.source.current()
	config := &tls.Config{RootCAs: m.authorities}
	if len(m.certificates) > 0 {
		// Always send the certificate. With Config.Certificates, crypto/tls would omit a
		// certificate whose CA the server does not trust, and both sides would then
		// misleadingly report a missing certificate.
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &m.certificates[0], nil }
	}
	return credentials.NewTLS(config).ClientHandshake(ctx, cmp.Or(c.serverName, authority), raw)
}

func (c clientCredentials) Clone() credentials.TransportCredentials {
	return c.source.ClientCredentials(c.serverName)
}
