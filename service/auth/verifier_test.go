package auth

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha512"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/golang-jwt/jwt/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestVerifier_AllKeyTypes(t *testing.T) {
	t.Parallel()
	signers := []signer{secretSigner(), rsaSigner(), p256Signer(), p384Signer(), p521Signer(), ed25519Signer()}
	var allKeys []Key
	for _, s := range signers {
		allKeys = append(allKeys, s.keys(t, "")...)
	}
	allKeysVerifier := newVerifier(t, Config{Keys: allKeys})
	for _, s := range signers {
		singleKeyVerifier := newVerifier(t, Config{Keys: s.keys(t, "")})
		for _, v := range []*Verifier{singleKeyVerifier, allKeysVerifier} {
			identity, err := v.Verify(t.Context(), s.sign(t))
			require.NoError(t, err, s.method.Alg())
			assert.Equal(t, "alice", identity.Subject)
			assert.True(t, identity.Allows(Subscribe, "chat/messages", "lobby"))
			assert.False(t, identity.Allows(Publish, "chat/messages", "lobby"))
		}
		for _, otherSigner := range signers {
			if s.method.Alg() == otherSigner.method.Alg() {
				continue
			}
			assert.ErrorIs(t, tryVerify(t, singleKeyVerifier, otherSigner.sign(t)), ErrInvalid, "%s key must reject %s token", s.method.Alg(), otherSigner.method.Alg())
		}
	}
}

func TestVerifier_KeyIDs(t *testing.T) {
	t.Parallel()
	oldSigner, newSigner, signerWithoutID := ecSigner(p256Signer().method, p256Curve), p256Signer(), ed25519Signer()
	v := newVerifier(t, Config{Keys: append(append(oldSigner.keys(t, "old"), newSigner.keys(t, "new")...), signerWithoutID.keys(t, "")...)})
	for _, c := range []struct {
		name  string
		token string
		want  error
	}{
		{"old key", oldSigner.sign(t, header("kid", "old")), nil},
		{"new key", newSigner.sign(t, header("kid", "new")), nil},
		{"new key, old kid", newSigner.sign(t, header("kid", "old")), ErrInvalid},
		{"new key, unknown kid", newSigner.sign(t, header("kid", "newer")), ErrInvalid},
		{"new key, no kid", newSigner.sign(t), ErrInvalid},
		{"key without ID, no kid", signerWithoutID.sign(t), nil},
		{"key without ID, any kid", signerWithoutID.sign(t, header("kid", "any")), nil},
		{"empty kid", signerWithoutID.sign(t, header("kid", "")), ErrInvalid},
		{"numeric kid", signerWithoutID.sign(t, header("kid", 1)), ErrInvalid},
		{"oversized kid", signerWithoutID.sign(t, header("kid", strings.Repeat("k", 257))), ErrInvalid},
	} {
		assert.ErrorIs(t, tryVerify(t, v, c.token), c.want, c.name)
	}
}

func TestVerifier_Leeway(t *testing.T) {
	for _, c := range []struct {
		leeway time.Duration // Config.Leeway: 0 means 30 seconds, and -1 means none
		claim  string
		offset time.Duration // the claim's time, relative to now
		want   error
	}{
		{0, "iat", 20 * time.Second, nil},
		{0, "iat", 40 * time.Second, ErrInvalid},
		{0, "iat", 10 * time.Minute, ErrInvalid},
		{0, "nbf", 20 * time.Second, nil},
		{0, "nbf", 10 * time.Minute, ErrInvalid},
		{0, "exp", -20 * time.Second, nil},
		{0, "exp", -30 * time.Second, ErrExpired},
		{0, "exp", -10 * time.Minute, ErrExpired},
		{-1, "iat", time.Second, ErrInvalid},
		{-1, "exp", time.Second, nil},
		{-1, "exp", 0, ErrExpired},
		{time.Hour, "exp", -59 * time.Minute, nil},
		{time.Hour, "nbf", 59 * time.Minute, nil},
	} {
		t.Run(fmt.Sprint(c.leeway, c.claim, c.offset), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				v := newVerifier(t, Config{Keys: secretSigner().keys(t, ""), Leeway: c.leeway})
				_, err := v.Verify(t.Context(), secretSigner().sign(t, claim(c.claim, time.Now().Add(c.offset).Unix())))
				require.ErrorIs(t, err, c.want)
			})
		})
	}
}

func TestVerifier_ValidatesClaims(t *testing.T) {
	t.Parallel()
	now := time.Now()
	pastExpiry := claim("exp", now.Add(-time.Hour).Unix())
	lenient := Config{Keys: secretSigner().keys(t, "")}
	strict := Config{Keys: lenient.Keys, Issuer: "https://issuer.example", Audience: "fanfare"}
	for _, c := range []struct {
		name    string
		config  Config
		options []tokenOption
		want    error
	}{
		{"no exp", lenient, []tokenOption{claim("exp", nil)}, ErrInvalid},
		{"exp as a string", lenient, []tokenOption{claim("exp", "tomorrow")}, ErrInvalid},
		{"exp null", lenient, []tokenOption{claim("exp", (*int)(nil))}, ErrInvalid},
		{"fractional exp", lenient, []tokenOption{claim("exp", float64(now.Unix())+100.5)}, nil},
		{"exp after the year 9999", lenient, []tokenOption{claim("exp", 253402300800)}, ErrInvalid},
		{"exp overflows", lenient, []tokenOption{claim("exp", 1e300)}, ErrInvalid},
		{"negative exp", lenient, []tokenOption{claim("exp", -1)}, ErrExpired},
		{"issuer and audience are ignored unless configured", lenient, []tokenOption{claim("iss", "x"), claim("aud", "y")}, nil},
		{"no issuer", strict, []tokenOption{claim("aud", "fanfare")}, ErrInvalid},
		{"wrong issuer", strict, []tokenOption{claim("iss", "https://issuer.example.evil"), claim("aud", "fanfare")}, ErrInvalid},
		{"no audience", strict, []tokenOption{claim("iss", strict.Issuer)}, ErrInvalid},
		{"wrong audience", strict, []tokenOption{claim("iss", strict.Issuer), claim("aud", "fanfare2")}, ErrInvalid},
		{"one audience", strict, []tokenOption{claim("iss", strict.Issuer), claim("aud", "fanfare")}, nil},
		{"several audiences", strict, []tokenOption{claim("iss", strict.Issuer), claim("aud", []string{"other", "fanfare"})}, nil},
		{"expired", strict, []tokenOption{claim("iss", strict.Issuer), claim("aud", "fanfare"), pastExpiry}, ErrExpired},
		{"expired and wrong issuer", strict, []tokenOption{claim("iss", "x"), claim("aud", "fanfare"), pastExpiry}, ErrInvalid},
		{"no subject", lenient, []tokenOption{claim("sub", nil)}, nil},
		{"permissions as a string", lenient, []tokenOption{claim("fanfare", "admin")}, ErrInvalid},
		{"unknown permission", lenient, []tokenOption{claim("fanfare", map[string]any{"deny": []Permission{}})}, ErrInvalid},
		{"misspelled field", lenient, []tokenOption{claim("fanfare", map[string]any{"subscribe": []map[string]string{{"chanel": "x"}}})}, ErrInvalid},
		{"admin as a string", lenient, []tokenOption{claim("fanfare", map[string]any{"admin": "false"})}, ErrInvalid},
		{"no permissions", lenient, []tokenOption{claim("fanfare", nil)}, nil},
		{"permissions null", lenient, []tokenOption{claim("fanfare", (*Permissions)(nil))}, nil},
	} {
		v := newVerifier(t, c.config)
		identity, err := v.Verify(t.Context(), secretSigner().sign(t, c.options...))
		require.ErrorIs(t, err, c.want, c.name)
		if err != nil && identity != nil {
			t.Errorf("%s: got an identity despite %v", c.name, err)
		}
	}
}

func TestVerifier_TokenSizeLimit(t *testing.T) {
	t.Parallel()
	v := newVerifier(t, Config{Keys: secretSigner().keys(t, "")})
	unpaddedSize := len(secretSigner().sign(t, claim("x", "")))
	paddedToken := func(n int) string { return secretSigner().sign(t, claim("x", strings.Repeat("x", n))) }
	// Base64 encodes 3 bytes as 4, so the first token is just under the limit and the
	// second is just over it.
	assert.NoError(t, tryVerify(t, v, paddedToken((MaxTokenBytes-unpaddedSize)*3/4-3)))
	err := tryVerify(t, v, paddedToken((MaxTokenBytes-unpaddedSize)*3/4+6))
	assert.ErrorIs(t, err, ErrInvalid)
	assert.ErrorContains(t, err, "14336")
}

func TestVerifier_InternalToken(t *testing.T) {
	t.Parallel()
	config := Config{Keys: secretSigner().keys(t, "")}
	v, other := newVerifier(t, config), newVerifier(t, config)
	identity, err := v.Verify(t.Context(), v.InternalToken())
	require.NoError(t, err)
	for _, action := range []Action{Subscribe, Publish, Work, Admin} {
		assert.True(t, identity.Allows(action, "any", "any"), "action %v", action)
	}
	assert.Zero(t, identity.Deadline())
	assert.False(t, identity.Expired(time.Now().AddDate(1000, 0, 0)))
	for _, token := range []string{other.InternalToken(), v.InternalToken() + "x", v.InternalToken()[:len(v.InternalToken())-1], "internal-", ""} {
		assert.ErrorIs(t, tryVerify(t, v, token), ErrInvalid, "%q", token)
	}
	assert.NotEqual(t, v.InternalToken(), other.InternalToken())
	assert.GreaterOrEqual(t, len(v.InternalToken()), 40)
}

func TestNewVerifier_RequiresKeys(t *testing.T) {
	t.Parallel()
	_, err := NewVerifier(t.Context(), Config{Issuer: "x"})
	require.Error(t, err)
}

func TestSign(t *testing.T) {
	t.Parallel()
	key := secretSigner().keys(t, "development")[0]
	v := newVerifier(t, Config{Keys: []Key{key}, Issuer: "test-issuer", Audience: "test-audience"})
	grant := Grant{Subject: "s", Issuer: "test-issuer", Audience: "test-audience", Lifetime: time.Minute, Permissions: Permissions{Admin: true}}
	token, err := Sign(key, grant)
	require.NoError(t, err)
	identity, err := v.Verify(t.Context(), token)
	require.NoError(t, err)
	assert.Equal(t, "s", identity.Subject)
	assert.True(t, identity.Allows(Admin, "", ""))
	assert.False(t, identity.AllowsAny(Subscribe))
	grant.Lifetime = time.Second - 1
	_, err = Sign(key, grant)
	require.ErrorContains(t, err, "lifetime")
	_, err = Sign(ed25519Signer().keys(t, "")[0], Grant{Lifetime: time.Minute})
	require.ErrorContains(t, err, "secret")
}

var p256Curve = elliptic.P256()

// forgeToken builds a token with all permissions. If the sign function is nil, the signature
// is empty.
func forgeToken(header map[string]any, sign func(text string) []byte) string {
	claims := map[string]any{"exp": time.Now().Add(time.Hour).Unix(), "sub": "root", "fanfare": allPermissions()}
	encodeSegment := func(v any) string { return base64.RawURLEncoding.EncodeToString(must(json.Marshal(v))) }
	text := encodeSegment(header) + "." + encodeSegment(claims)
	if sign == nil {
		return text + "."
	}
	return text + "." + base64.RawURLEncoding.EncodeToString(sign(text))
}

// A token's header must not be able to disable verification, supply its own key, or make
// the verifier use a public key as an HMAC secret.
func TestVerifier_RejectsAlgorithmConfusion(t *testing.T) {
	t.Parallel()
	for _, s := range []signer{rsaSigner(), p256Signer(), ed25519Signer()} {
		alg := s.method.Alg()
		withoutID := newVerifier(t, Config{Keys: s.keys(t, "")})
		withID := newVerifier(t, Config{Keys: s.keys(t, "current")})
		block, _ := pem.Decode(s.publicKeyPEM())
		forgedTokens := map[string]string{
			"an empty signature":   forgeToken(map[string]any{"alg": alg}, nil),
			"a signature of zeros": forgeToken(map[string]any{"alg": alg}, func(string) []byte { return make([]byte, 64) }),
			"no alg":               forgeToken(map[string]any{}, nil),
			"alg as a number":      forgeToken(map[string]any{"alg": 256}, nil),
			"alg as a list":        forgeToken(map[string]any{"alg": []string{alg}}, nil),
			"crit header":          forgeToken(map[string]any{"alg": alg, "crit": []string{"exp"}}, nil),
			"one segment":          "token",
			"four segments":        s.sign(t) + ".x",
			"two segments":         s.sign(t)[:strings.LastIndexByte(s.sign(t), '.')],
			"a JWE algorithm":      forgeToken(map[string]any{"alg": "RSA-OAEP", "enc": "A256GCM"}, nil),
		}
		for _, none := range []string{"none", "None", "NONE", "nOnE", ""} {
			forgedTokens["alg "+none] = forgeToken(map[string]any{"alg": none}, nil)
		}
		for name, secret := range map[string][]byte{
			"PEM":                       s.publicKeyPEM(),
			"PEM without final newline": bytes.TrimSpace(s.publicKeyPEM()),
			"DER":                       block.Bytes,
			"empty secret":              {},
		} {
			for _, method := range []*jwt.SigningMethodHMAC{jwt.SigningMethodHS256, jwt.SigningMethodHS384, jwt.SigningMethodHS512} {
				forgedTokens[method.Alg()+" with "+name] = forgeToken(map[string]any{"alg": method.Alg()}, func(text string) []byte { return must(method.Sign(text, secret)) })
			}
		}
		attacker := newEd25519Signer()
		for _, h := range []map[string]any{
			{"jwk": map[string]string{"kty": "OKP", "crv": "Ed25519", "x": base64.RawURLEncoding.EncodeToString(attacker.publicKeyPEM())}},
			{"jku": "https://attacker.example/keys"}, {"x5u": "https://attacker.example/cert"}, {"x5c": []string{"MII"}},
			{"kid": "../../../../dev/null"}, {"kid": "' UNION SELECT 'key' --"}, {"kid": "withdrawn"}, {"kid": "current\x00"},
			{"kid": []string{"current"}}, {"kid": map[string]string{}},
		} {
			h["alg"] = "EdDSA"
			forgedTokens[fmt.Sprint(h)] = forgeToken(h, func(text string) []byte { return must(attacker.method.Sign(text, attacker.key)) })
		}
		for name, token := range forgedTokens {
			for _, v := range []*Verifier{withoutID, withID} {
				identity, err := v.Verify(t.Context(), token)
				require.ErrorIs(t, err, ErrInvalid)
				require.Nil(t, identity)
				assert.False(t, leaksToken(err.Error(), token), "%s, %s: error leaks the token: %v", alg, name, err)
			}
		}
		assert.NoError(t, tryVerify(t, withID, s.sign(t, header("kid", "current"))), "%s: a valid token must be accepted", alg)
	}
}

func TestVerifier_AlgorithmMustMatchKey(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		signer       signer
		acceptedAlgs []string
	}{
		{secretSigner(), []string{"HS256", "HS384", "HS512"}},
		{rsaSigner(), []string{"RS256", "RS384", "RS512", "PS256", "PS384", "PS512"}},
		{p256Signer(), []string{"ES256"}},
		{p384Signer(), []string{"ES384"}},
		{p521Signer(), []string{"ES512"}},
		{ed25519Signer(), []string{"EdDSA", "Ed25519"}},
	} {
		v := newVerifier(t, Config{Keys: c.signer.keys(t, "")})
		for _, alg := range append(append([]string{}, publicKeyAlgorithms...), "HS256", "HS384", "HS512", "none") {
			method := jwt.GetSigningMethod(alg)
			signature, err := method.Sign("x", c.signer.key)
			canSign := err == nil && len(signature) > 0
			token := forgeToken(map[string]any{"alg": alg}, func(text string) []byte {
				signature, _ := method.Sign(text, c.signer.key)
				return signature
			})
			_, err = v.Verify(t.Context(), token)
			if want := slices.Contains(c.acceptedAlgs, alg); (err == nil) != want || want && !canSign {
				t.Errorf("key for %v, token with %s: got error %v, want accepted=%t", c.acceptedAlgs, alg, err, want)
			}
		}
	}
}

func TestVerifier_RejectsWrongCurve(t *testing.T) {
	t.Parallel()
	v := newVerifier(t, Config{Keys: append(p256Signer().keys(t, ""), p384Signer().keys(t, "")...)})
	// Sign an ES384 token with a P-256 key, which is the wrong curve. golang-jwt would
	// accept this signature but refuses to create it, so the test builds it by hand.
	token := forgeToken(map[string]any{"alg": "ES384"}, func(text string) []byte {
		digest := sha512.Sum384([]byte(text))
		r, s, err := ecdsa.Sign(rand.Reader, p256Signer().key.(*ecdsa.PrivateKey), digest[:])
		require.NoError(t, err)
		signature := make([]byte, 96)
		r.FillBytes(signature[:48])
		s.FillBytes(signature[48:])
		return signature
	})
	assert.ErrorIs(t, tryVerify(t, v, token), ErrInvalid)
}

// encoding/base64 skips line breaks, but RFC 7515, section 2, forbids line breaks and
// any other extra characters in a token.
func TestVerifier_RejectsInsertedCharacters(t *testing.T) {
	t.Parallel()
	for _, s := range []signer{secretSigner(), p256Signer()} {
		v := newVerifier(t, Config{Keys: s.keys(t, "")})
		token := s.sign(t)
		for offset := range len(token) + 1 {
			for _, insertion := range []string{"\n", "\r", "\r\n", " ", "=", "\x00"} {
				assert.ErrorIs(t, tryVerify(t, v, token[:offset]+insertion+token[offset:]), ErrInvalid, "%s with %q at %d", s.method.Alg(), insertion, offset)
			}
		}
	}
}

// Verify must reject every input except the correctly signed seed token.
func FuzzVerify(f *testing.F) {
	v := newVerifier(f, Config{Keys: append(secretSigner().keys(f, ""), p256Signer().keys(f, "id")...)})
	validToken := secretSigner().sign(f)
	for _, seed := range []string{"", ".", "..", "...", "e30.e30.", validToken, validToken + "=", validToken + "\n", validToken[1:], forgeToken(map[string]any{"alg": "none"}, nil), forgeToken(map[string]any{"alg": "ES256", "kid": "id"}, nil)} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, token string) {
		identity, err := v.Verify(t.Context(), token)
		if (identity == nil) == (err == nil) {
			t.Fatalf("got identity %+v and error %v, want exactly one to be nil", identity, err)
		}
		if err == nil && token != validToken {
			t.Fatalf("accepted forged token %q", token)
		}
	})
}
