package auth

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/pem"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestParseSecret_Validation(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name, id string
		text     []byte
		wantErr  string // error substring; empty means accepted
	}{
		{"empty", "", nil, "has 0 bytes"},
		{"short", "", secret[:31], "too short: has 31 bytes"},
		{"short plus LF", "", append(bytes.Clone(secret[:31]), '\n'), "has 31 bytes"},
		{"short plus CRLF", "", append(bytes.Clone(secret[:31]), '\r', '\n'), "has 31 bytes"},
		{"long enough", "", secret, ""},
		{"with a line break", "", append(bytes.Clone(secret), '\n'), ""},
		{"too long", "", bytes.Repeat([]byte{'x'}, 4097), "the limit is 4096"},
		{"public key", "", p256Signer().publicKeyPEM(), "PEM file with a PUBLIC KEY"},
		{"public key on one line", "", bytes.ReplaceAll(p256Signer().publicKeyPEM(), []byte("\n"), []byte(`\n`)), "PEM data"},
		{"oversized key ID", strings.Repeat("k", 257), secret, "key ID too long"},
	} {
		_, err := ParseSecret(c.id, c.text)
		if c.wantErr == "" {
			require.NoError(t, err, c.name)
			continue
		}
		require.ErrorContains(t, err, c.wantErr, c.name)
		if len(c.text) > 0 {
			require.NotContains(t, err.Error(), string(c.text[:8]), "%s: the error must not leak the secret", c.name)
		}
	}
}

// A secret file written with an editor or the echo command usually ends in a newline, which
// is not part of the secret.
func TestParseSecret_TrimsNewline(t *testing.T) {
	t.Parallel()
	for _, ending := range []string{"\n", "\r\n"} {
		key, err := ParseSecret("", append(bytes.Clone(secret), ending...))
		require.NoError(t, err)
		v := newVerifier(t, Config{Keys: []Key{key}})
		require.NoError(t, tryVerify(t, v, secretSigner().sign(t)), "line ending %q", ending)
	}
}

func TestParsePublicKeys_Validation(t *testing.T) {
	t.Parallel()
	block := func(kind string, der []byte) []byte {
		return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})
	}
	shortRSAKey := must(rsa.GenerateKey(rand.Reader, 1024))
	p224 := must(ecdsa.GenerateKey(elliptic.P224(), rand.Reader))
	privateKeyDER := must(x509.MarshalPKCS8PrivateKey(p256Signer().key))
	for _, c := range []struct {
		name     string
		text     []byte
		wantKeys int
		wantErr  string
	}{
		{"empty", nil, 0, "no PEM block"},
		{"shared secret instead of a public key", secret, 0, "no PEM block"},
		{"private key", block("PRIVATE KEY", privateKeyDER), 0, "block PRIVATE KEY"},
		{"certificate", block("CERTIFICATE", []byte{1}), 0, "block CERTIFICATE"},
		{"corrupt", block("PUBLIC KEY", []byte{1, 2, 3}), 0, "asn1"},
		{"short RSA key", encodePublicKeyPEM(&shortRSAKey.PublicKey), 0, "1024 bits"},
		{"unsupported curve", encodePublicKeyPEM(&p224.PublicKey), 0, "curve P-224"},
		{"valid key followed by a corrupt key", append(p256Signer().publicKeyPEM(), block("PUBLIC KEY", []byte{1})...), 0, "asn1"},
		{"one key", p256Signer().publicKeyPEM(), 1, ""},
		{"PKCS #1", block("RSA PUBLIC KEY", x509.MarshalPKCS1PublicKey(&rsaSigner().key.(*rsa.PrivateKey).PublicKey)), 1, ""},
		{"two keys", append(p256Signer().publicKeyPEM(), ed25519Signer().publicKeyPEM()...), 2, ""},
		{"text around the PEM block", []byte("a comment\n" + string(p256Signer().publicKeyPEM()) + "another"), 1, ""},
	} {
		keys, err := ParsePublicKeys("", c.text)
		require.Len(t, keys, c.wantKeys, c.name)
		if c.wantErr == "" {
			require.NoError(t, err, c.name)
		} else {
			require.ErrorContains(t, err, c.wantErr, c.name)
		}
	}
	_, err := ParsePublicKeys(strings.Repeat("k", 257), p256Signer().publicKeyPEM())
	require.ErrorContains(t, err, "key ID too long")
}
