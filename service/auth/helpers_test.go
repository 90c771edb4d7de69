package auth

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/pem"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
)

// secret is an HMAC secret of the minimum allowed length, 32 bytes.
var secret = []byte("0123456789abcdef0123456789abcdef")

// signer signs tokens with a private key or a secret.
type signer struct {
	method jwt.SigningMethod
	key    any
}

// Keys are generated once because RSA key generation is slow.
var (
	rsaSigner     = sync.OnceValue(func() signer { return signer{jwt.SigningMethodRS256, must(rsa.GenerateKey(rand.Reader, 2048))} })
	p256Signer    = sync.OnceValue(func() signer { return ecSigner(jwt.SigningMethodES256, elliptic.P256()) })
	p384Signer    = sync.OnceValue(func() signer { return ecSigner(jwt.SigningMethodES384, elliptic.P384()) })
	p521Signer    = sync.OnceValue(func() signer { return ecSigner(jwt.SigningMethodES512, elliptic.P521()) })
	ed25519Signer = sync.OnceValue(newEd25519Signer)
	secretSigner  = func() signer { return signer{jwt.SigningMethodHS256, secret} }
)

func ecSigner(method jwt.SigningMethod, curve elliptic.Curve) signer {
	return signer{method, must(ecdsa.GenerateKey(curve, rand.Reader))}
}

func newEd25519Signer() signer {
	_, privateKey, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		panic(err)
	}
	return signer{jwt.SigningMethodEdDSA, privateKey}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// publicKeyPEM returns the signer's PEM-encoded public key.
func (s signer) publicKeyPEM() []byte { return encodePublicKeyPEM(s.key.(crypto.Signer).Public()) }

func encodePublicKeyPEM(publicKey any) []byte {
	der := must(x509.MarshalPKIXPublicKey(publicKey))
	return pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: der})
}

// keys returns the signer's verification keys, using id as their key ID.
func (s signer) keys(t testing.TB, id string) []Key {
	t.Helper()
	if text, ok := s.key.([]byte); ok {
		key, err := ParseSecret(id, text)
		require.NoError(t, err)
		return []Key{key}
	}
	keys, err := ParsePublicKeys(id, s.publicKeyPEM())
	require.NoError(t, err)
	return keys
}

// tokenOption modifies a token before it is signed.
type tokenOption func(*jwt.Token)

func header(name string, value any) tokenOption { return func(t *jwt.Token) { t.Header[name] = value } }

// claim sets a claim, or removes it if value is nil.
func claim(name string, value any) tokenOption {
	return func(t *jwt.Token) {
		if value == nil {
			delete(t.Claims.(jwt.MapClaims), name)
			return
		}
		t.Claims.(jwt.MapClaims)[name] = value
	}
}

// sign returns a token that, by default, permits subscribing to chat/* for one hour.
func (s signer) sign(t testing.TB, options ...tokenOption) string {
	t.Helper()
	token := jwt.NewWithClaims(s.method, jwt.MapClaims{
		"sub":     "alice",
		"exp":     time.Now().Add(time.Hour).Unix(),
		"fanfare": Permissions{Subscribe: []Permission{{Channel: "chat/*", Scope: "*"}}},
	})
	for _, option := range options {
		option(token)
	}
	text, err := token.SignedString(s.key)
	require.NoError(t, err)
	return text
}

func newVerifier(t testing.TB, config Config) *Verifier {
	t.Helper()
	config.Logger = slog.New(slog.DiscardHandler)
	v, err := NewVerifier(t.Context(), config)
	require.NoError(t, err)
	return v
}

func tryVerify(t testing.TB, v *Verifier, token string) error {
	_, err := v.Verify(t.Context(), token)
	return err
}

// leaksToken reports whether text contains a 12-character fragment of token.
func leaksToken(text, token string) bool {
	for _, part := range strings.Split(token, ".") {
		for i := 0; i+12 <= len(part); i += 4 {
			if strings.Contains(text, part[i:i+12]) {
				return true
			}
		}
	}
	return false
}

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
