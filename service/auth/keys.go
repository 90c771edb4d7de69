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

	"github.com/golang-jwt/jwt/v5"

	"github.com/fanfare-io/fanfare/backlog/textfile"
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

// ParseSecret returns the HMAC key in a file. After one trailing line break is removed, the secret
// must be 32 to 4,096 bytes and pass [textfile.CheckSecret]. A non-empty id (up to 256 bytes)
// restricts the key to tokens with that "kid" header.
func ParseSecret(id string, file []byte) (Key, error) {
	text := []byte(strings.TrimSuffix(strings.TrimSuffix(string(file), "\n"), "\r"))
	if blocks, err := textfile.DecodePEM(file); err == nil {
		// A public key used as an HMAC secret would let anyone sign tokens.
		return Key{}, fmt.Errorf("expected an HMAC secret, got a PEM file with a %s", blocks[0].Type)
	}
	switch err := textfile.CheckSecret(text); {
	case strings.Contains(string(text), "-----BEGIN "):
		return Key{}, errors.New("expected an HMAC secret, got PEM data")
	case err != nil:
		return Key{}, err
	case len(text) < minSecretBytes:
		return Key{}, fmt.Errorf("secret too short: has %d bytes, not counting a final line break; use at least %d random bytes", len(text), minSecretBytes)
	case len(text) > maxSecretBytes:
		return Key{}, fmt.Errorf("secret too long: has %d bytes, the limit is %d", len(text), maxSecretBytes)
	}
	return Key{id: id, algorithms: []string{"HS256", "HS384", "HS512"}, material: text}, checkKeyID(id)
}

// ParsePublicKeys parses all public keys in a PEM file. It supports RSA (2,048 to 8,192
// bits), EC (P-256, P-384, P-521) and Ed25519. A non-empty id restricts the keys to tokens
// with that "kid" header.
func ParsePublicKeys(id string, file []byte) ([]Key, error) {
	if err := checkKeyID(id); err != nil {
		return nil, err
	}
	blocks, err := textfile.DecodePEM(file)
	if err != nil {
		return nil, err
	}
	keys := make([]Key, len(blocks))
	for i, block := range blocks {
		publicKey, err := parseBlock(block)
		if err == nil {
			keys[i], err = newPublicKey(id, publicKey)
		}
		if err != nil {
			return nil, fmt.Errorf("key %d: %w", i+1, err)
		}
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

var publicKeyAlgorithms = []string{"RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA", algorithmEd25519}

// algorithmEd25519 is the name that RFC 9864 gives to EdDSA with an Ed25519 key.
const algorithmEd25519 = "Ed25519"

type ed25519Method struct{ *jwt.SigningMethodEd25519 }

func (ed25519Method) Alg() string { return algorithmEd25519 }

// golang-jwt finds an algorithm only in its global registry.
func init() {
	if jwt.GetSigningMethod(algorithmEd25519) == nil {
		jwt.RegisterSigningMethod(algorithmEd25519, func() jwt.SigningMethod { return ed25519Method{jwt.SigningMethodEdDSA} })
	}
}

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
		return []string{"EdDSA", algorithmEd25519}, nil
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
