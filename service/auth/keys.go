package auth

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rsa"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"slices"
	"strings"
)

const (
	// minSecretBytes is the HS256 hash size (RFC 7518, section 3.2). A shorter secret
	// could be brute-forced offline from one token.
	minSecretBytes = 32
	maxSecretBytes = 4096
	// minRSABits is required by RFC 7518, section 3.3.
	minRSABits = 2048
	// maxRSABits limits the cost of one verification.
	maxRSABits    = 8192
	maxKeyIDBytes = 256
)

// Key verifies token signatures. Create one with [ParseSecret] or [ParsePublicKeys].
type Key struct {
	// id, if not empty, must equal the token's "kid" header.
	id         string
	algorithms []string
	// material is a []byte secret or a public key, as golang-jwt expects.
	material any
}

// ParseSecret returns an HMAC key. The secret must be 32 to 4,096 bytes after one
// trailing line break is removed. A non-empty id (up to 256 bytes) restricts the key to
// tokens with that "kid" header.
func ParseSecret(id string, text []byte) (Key, error) {
	text = []byte(strings.TrimSuffix(strings.TrimSuffix(string(text), "\n"), "\r"))
	switch block, _ := pem.Decode(text); {
	case block != nil:
		// A public key used as an HMAC secret would let anyone sign tokens.
		return Key{}, fmt.Errorf("expected an HMAC secret, got a PEM file with a %s", block.Type)
	case len(text) < minSecretBytes:
		return Key{}, fmt.Errorf("secret too short: has %d bytes; use at least %d random bytes", len(text), minSecretBytes)
	case len(text) > maxSecretBytes:
		return Key{}, fmt.Errorf("secret too long: has %d bytes, the limit is %d", len(text), maxSecretBytes)
	}
	return Key{id: id, algorithms: []string{"HS256", "HS384", "HS512"}, material: text}, checkKeyID(id)
}

// ParsePublicKeys parses all public keys in PEM data. It supports RSA (2,048 to 8,192
// bits), EC (P-256, P-384, P-521) and Ed25519. A non-empty id restricts the keys to tokens
// with that "kid" header.
func ParsePublicKeys(id string, text []byte) ([]Key, error) {
	if err := checkKeyID(id); err != nil {
		return nil, err
	}
	var keys []Key
	for rest := text; ; {
		var block *pem.Block
		block, rest = pem.Decode(rest)
		if block == nil {
			break
		}
		publicKey, err := parseBlock(block)
		if err != nil {
			return nil, err
		}
		key, err := newPublicKey(id, publicKey)
		if err != nil {
			return nil, err
		}
		keys = append(keys, key)
	}
	if len(keys) == 0 {
		return nil, errors.New("no PEM block found; expected -----BEGIN PUBLIC KEY-----")
	}
	return keys, nil
}

func parseBlock(block *pem.Block) (crypto.PublicKey, error) {
	switch block.Type {
	case "PUBLIC KEY":
		return x509.ParsePKIXPublicKey(block.Bytes)
	case "RSA PUBLIC KEY":
		return x509.ParsePKCS1PublicKey(block.Bytes)
	default:
		return nil, fmt.Errorf("unsupported PEM block %s; provide only a PUBLIC KEY", block.Type)
	}
}

var publicKeyAlgorithms = []string{"RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA"}

// newPublicKey returns a Key that accepts only the signature algorithms that suit the type
// of publicKey.
func newPublicKey(id string, publicKey crypto.PublicKey) (Key, error) {
	algorithms, err := algorithmsOf(publicKey)
	return Key{id: id, algorithms: algorithms, material: publicKey}, err
}

func algorithmsOf(publicKey crypto.PublicKey) ([]string, error) {
	switch k := publicKey.(type) {
	case *rsa.PublicKey:
		if bits := k.N.BitLen(); bits < minRSABits || bits > maxRSABits {
			return nil, fmt.Errorf("unsupported RSA key size: %d bits; use %d to %d", bits, minRSABits, maxRSABits)
		}
		return []string{"RS256", "RS384", "RS512", "PS256", "PS384", "PS512"}, nil
	case *ecdsa.PublicKey:
		switch k.Curve {
		case elliptic.P256():
			return []string{"ES256"}, nil
		case elliptic.P384():
			return []string{"ES384"}, nil
		case elliptic.P521():
			return []string{"ES512"}, nil
		}
		return nil, fmt.Errorf("unsupported EC curve %s; use P-256, P-384 or P-521", k.Curve.Params().Name)
	case ed25519.PublicKey:
		return []string{"EdDSA"}, nil
	default:
		return nil, fmt.Errorf("unsupported key type %T; use RSA, EC or Ed25519", publicKey)
	}
}

func checkKeyID(id string) error {
	if len(id) > maxKeyIDBytes {
		return fmt.Errorf("key ID too long: has %d bytes, the limit is %d", len(id), maxKeyIDBytes)
	}
	return nil
}

// supportedAlgorithms returns the union of the keys' algorithms.
func supportedAlgorithms(keys []Key) []string {
	var all []string
	for _, k := range keys {
		all = append(all, k.algorithms...)
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// matchingKeys returns the keys that support algorithm and whose ID is either kid or empty.
func matchingKeys(keys []Key, algorithm, kid string) []Key {
	var candidates []Key
	for _, k := range keys {
		if slices.Contains(k.algorithms, algorithm) && (k.id == "" || k.id == kid) {
			candidates = append(candidates, k)
		}
	}
	return candidates
}
