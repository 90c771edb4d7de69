// Package tlstest creates certificates for tests.
//
// This package is not part of the supported Go API and may change in any release.
package tlstest

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Name is a host name for tests that provide their own name resolution.
const Name = "replicas.test"

// Files holds the paths of three PEM files: a CA certificate, a leaf certificate issued by
// that CA, and the leaf's private key. The leaf is valid as a client certificate, and as a
// server certificate for localhost, 127.0.0.1 and Name.
type Files struct{ CA, Cert, Key string }

// New generates a CA, a certificate and a key, and writes them to a temporary directory.
func New(t testing.TB) Files {
	dir := t.TempDir()
	f := Files{filepath.Join(dir, "ca.crt"), filepath.Join(dir, "tls.crt"), filepath.Join(dir, "tls.key")}
	f.Rotate(t)
	return f
}

// Rotate replaces the CA, the certificate and the key.
func (f Files) Rotate(t testing.TB) { f.RotateWithExpiry(t, time.Now().Add(24*time.Hour)) }

// RotateWithExpiry is like Rotate, but the new certificates expire at the given time.
func (f Files) RotateWithExpiry(t testing.TB, expiry time.Time) {
	f.write(t, &x509.Certificate{DNSNames: []string{"localhost", Name}, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}}, expiry)
}

// RotateForHost is like Rotate, but the new certificate is valid only for the given host name.
func (f Files) RotateForHost(t testing.TB, host string) {
	f.write(t, &x509.Certificate{DNSNames: []string{host}}, time.Now().Add(24*time.Hour))
}

func (f Files) write(t testing.TB, leaf *x509.Certificate, expiry time.Time) {
	ca := &x509.Certificate{IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign}
	caKey, key := newKey(t), newKey(t)
	issue := func(path string, template *x509.Certificate, key *ecdsa.PrivateKey) {
		template.Subject = pkix.Name{CommonName: filepath.Base(path)}
		template.NotBefore, template.NotAfter = time.Now().Add(-time.Hour), expiry
		der, err := x509.CreateCertificate(rand.Reader, template, ca, key.Public(), caKey)
		require.NoError(t, err)
		writePEM(t, path, "CERTIFICATE", der)
	}
	issue(f.CA, ca, caKey)
	issue(f.Cert, leaf, key)
	der, err := x509.MarshalPKCS8PrivateKey(key)
	require.NoError(t, err)
	writePEM(t, f.Key, "PRIVATE KEY", der)
}

// ServerFlags returns the flags that make "fanfare serve" or "fanfare edge" require
// mutual TLS.
func (f Files) ServerFlags() []string {
	return []string{"--tls-cert-file", f.Cert, "--tls-key-file", f.Key, "--tls-client-ca-file", f.CA}
}

// ClientConfig returns settings for mutual TLS with the current contents of the files.
func (f Files) ClientConfig(t testing.TB) *tls.Config {
	pair, err := tls.LoadX509KeyPair(f.Cert, f.Key)
	require.NoError(t, err)
	ca, err := os.ReadFile(f.CA)
	require.NoError(t, err)
	roots := x509.NewCertPool()
	require.True(t, roots.AppendCertsFromPEM(ca))
	return &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: roots}
}

func newKey(t testing.TB) *ecdsa.PrivateKey {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	require.NoError(t, err)
	return key
}

func writePEM(t testing.TB, path, kind string, der []byte) {
	require.NoError(t, os.WriteFile(path+".new", pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600))
	require.NoError(t, os.Rename(path+".new", path))
}
