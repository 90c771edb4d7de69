package auth

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// signText signs raw claims, which may be malformed.
func (s signer) signText(t testing.TB, header map[string]any, claims string) string {
	t.Helper()
	fullHeader := map[string]any{"alg": s.method.Alg(), "typ": "JWT"}
	for name, value := range header {
		fullHeader[name] = value
	}
	signingInput := base64.RawURLEncoding.EncodeToString(must(json.Marshal(fullHeader))) + "." + base64.RawURLEncoding.EncodeToString([]byte(claims))
	return signingInput + "." + base64.RawURLEncoding.EncodeToString(must(s.method.Sign(signingInput, s.key)))
}

// The "crit" header lists extensions that a verifier must understand, such as binding the
// token to one client. golang-jwt ignores the header, so the Verifier must reject such
// tokens itself.
func TestVerifier_RejectsCritHeader(t *testing.T) {
	t.Parallel()
	v := newVerifier(t, Config{Keys: secretSigner().keys(t, "")})
	for _, crit := range []any{[]string{"https://example.com/bound-to"}, []string{"b64"}, []string{"exp"}, []string{}, "exp", nil} {
		token := secretSigner().signText(t, map[string]any{"crit": crit, "https://example.com/bound-to": "x"}, claimsExpiringIn(600))
		err := tryVerify(t, v, token)
		assert.ErrorIs(t, err, ErrInvalid, "crit=%v", crit)
		assert.ErrorContains(t, err, "crit")
	}
	assert.NoError(t, tryVerify(t, v, secretSigner().signText(t, map[string]any{"CRIT": []string{"x"}}, claimsExpiringIn(600))))
}

// claimsExpiringIn returns JSON claims that expire in the given number of seconds,
// followed by any extra claims, each written as `"name": value`.
func claimsExpiringIn(seconds int, extraClaims ...string) string {
	return fmt.Sprintf(`{"exp": %d%s}`, time.Now().Unix()+int64(seconds), strings.Join(append([]string{""}, extraClaims...), ", "))
}

// encoding/json matches names case-insensitively and keeps the last duplicate. Users who
// can add custom claims could exploit that to override exp or grant permissions.
func TestClaims_NamesAreExactAndUnique(t *testing.T) {
	t.Parallel()
	v := newVerifier(t, Config{Keys: secretSigner().keys(t, ""), Issuer: "test-issuer"})
	for _, c := range []struct {
		name, claims string
		want         error
	}{
		{"uppercase EXP does not override exp", claimsExpiringIn(-1000, `"iss": "test-issuer"`, fmt.Sprintf(`"EXP": %d`, time.Now().Unix()+600)), ErrExpired},
		{"uppercase EXP without exp", fmt.Sprintf(`{"EXP": %d, "iss": "test-issuer"}`, time.Now().Unix()+600), ErrInvalid},
		{"NBF is ignored", claimsExpiringIn(600, `"iss": "test-issuer"`, `"NBF": 99999999999`), nil},
		{"Iss does not override iss", claimsExpiringIn(600, `"iss": "other-issuer"`, `"Iss": "test-issuer"`), ErrInvalid},
		{"duplicate exp", claimsExpiringIn(-1000, `"iss": "test-issuer"`, fmt.Sprintf(`"exp": %d`, time.Now().Unix()+600)), ErrInvalid},
		{"duplicate exp with a Unicode escape", claimsExpiringIn(-1000, `"iss": "test-issuer"`, fmt.Sprintf(`"\u0065xp": %d`, time.Now().Unix()+600)), ErrInvalid},
		{"duplicate fanfare claim", claimsExpiringIn(600, `"iss": "test-issuer"`, `"fanfare": {}`, `"fanfare": {"admin": true}`), ErrInvalid},
		{"duplicate unknown claim", claimsExpiringIn(600, `"iss": "test-issuer"`, `"x": 1`, `"x": 1`), ErrInvalid},
		{"capitalized Fanfare after the real claim is ignored", claimsExpiringIn(600, `"iss": "test-issuer"`, `"fanfare": {}`, `"Fanfare": {"admin": true}`), nil},
		{"capitalized Fanfare before the real claim is ignored", claimsExpiringIn(600, `"iss": "test-issuer"`, `"Fanfare": {"admin": true}`, `"fanfare": {}`), nil},
		{"capitalized Fanfare grants nothing", claimsExpiringIn(600, `"iss": "test-issuer"`, `"Fanfare": {"admin": true}`), nil},
		{"capitalized Admin key", claimsExpiringIn(600, `"iss": "test-issuer"`, `"fanfare": {"Admin": true}`), ErrInvalid},
		{"capitalized Subscribe key", claimsExpiringIn(600, `"iss": "test-issuer"`, `"fanfare": {"Subscribe": [{"channel": "a"}]}`), ErrInvalid},
		{"Unicode case folding", claimsExpiringIn(600, `"iss": "test-issuer"`, `"fanfare": {"ſubscribe": [{"channel": "a"}]}`), ErrInvalid},
		{"duplicate publish key", claimsExpiringIn(600, `"iss": "test-issuer"`, `"fanfare": {"publish": [], "publish": [{"channel": "a"}]}`), ErrInvalid},
		{"capitalized Scope key", claimsExpiringIn(600, `"iss": "test-issuer"`, `"fanfare": {"subscribe": [{"channel": "a", "Scope": "*"}]}`), ErrInvalid},
		{"duplicate channel key", claimsExpiringIn(600, `"iss": "test-issuer"`, `"fanfare": {"subscribe": [{"channel": "a", "channel": "*"}]}`), ErrInvalid},
		{"null permission", claimsExpiringIn(600, `"iss": "test-issuer"`, `"fanfare": {"subscribe": [null]}`), ErrInvalid},
		{"very long name", claimsExpiringIn(600, `"iss": "test-issuer"`, `"fanfare": {"`+strings.Repeat("x", 4000)+`": 1}`), ErrInvalid},
		{"array instead of an object", `[]`, ErrInvalid},
		{"null", `null`, ErrInvalid},
		{"trailing data", claimsExpiringIn(600, `"iss": "test-issuer"`) + "{}", ErrInvalid},
	} {
		identity, err := v.Verify(t.Context(), secretSigner().signText(t, nil, c.claims))
		assert.ErrorIs(t, err, c.want, c.name)
		assert.False(t, identity.AllowsAny(Admin) || identity.AllowsAny(Subscribe), "%s: must grant no permissions", c.name)
		if err != nil {
			assert.LessOrEqual(t, len(err.Error()), 500, "%s: long names must be truncated in errors", c.name)
		}
	}
}

// A timestamp that overflows int64 must not wrap around, which could move nbf (not before)
// into the past. The largest accepted second, 253402300799, is the end of the year 9999.
func TestClaims_TimestampRange(t *testing.T) {
	t.Parallel()
	v := newVerifier(t, Config{Keys: secretSigner().keys(t, "")})
	for claims, want := range map[string]error{
		claimsExpiringIn(600, `"nbf": 1e300`):                     ErrInvalid,
		claimsExpiringIn(600, `"nbf": 9223372036854775808`):       ErrInvalid,
		claimsExpiringIn(600, `"nbf": -1e300`):                    ErrInvalid,
		claimsExpiringIn(600, `"nbf": 1e400`):                     ErrInvalid,
		claimsExpiringIn(600, `"iat": 1e19`):                      ErrInvalid,
		claimsExpiringIn(600, `"iat": -1e19`):                     ErrInvalid,
		claimsExpiringIn(600, `"nbf": 253402300800`):              ErrInvalid,
		claimsExpiringIn(600, `"nbf": "0"`):                       ErrInvalid,
		claimsExpiringIn(600, `"nbf": 0`, `"iat": -253402300799`): nil,
		claimsExpiringIn(600, `"nbf": null`, `"iat": 1.5`):        nil,
		`{"exp": 253402300799.5}`:                                 nil,
		`{"exp": 253402300800}`:                                   ErrInvalid,
		`{"exp": -253402300799}`:                                  ErrExpired,
		`{"exp": -1e19}`:                                          ErrInvalid,
		`{"exp": -9223372036854775809}`:                           ErrInvalid,
		`{"exp": "253402300799"}`:                                 ErrInvalid,
	} {
		assert.ErrorIs(t, tryVerify(t, v, secretSigner().signText(t, nil, claims)), want, claims)
	}
}

// 9007199254740993 is 2^53+1, which a float64 would round.
func TestClaims_NumbersAreReadAsText(t *testing.T) {
	t.Parallel()
	const id = "9007199254740993"
	for _, audience := range []string{`2`, `[2, "x"]`} {
		identity, err := signAndVerifyClaims(t, Config{Issuer: "1", Audience: "2"},
			`"iss": 1, "aud": `+audience+`, "sub": `+id+`, "fanfare": {"subscribe": [{"channel": "inbox", "scope": `+id+`}]}`)
		require.NoError(t, err)
		require.Equal(t, id, identity.Subject)
		require.True(t, identity.Allows(Subscribe, "inbox", id))
	}
}

// Different unpaired surrogates decode to the same text, so their subjects would share a
// quota and could take over each other's sessions.
func TestClaims_InvalidSubject(t *testing.T) {
	t.Parallel()
	for _, subject := range []string{`"\ud800"`, "\"\xff\"", `"\u0000"`, `true`, `["a"]`} {
		_, err := signAndVerifyClaims(t, Config{}, `"sub": `+subject)
		assert.ErrorIs(t, err, ErrInvalid, subject)
		assert.ErrorContains(t, err, `"sub"`)
	}
}

// If the JSON decodes into a claims struct without error, the result must match a
// case-sensitive decoding of the same JSON.
func FuzzClaims(f *testing.F) {
	for _, seed := range []string{
		`{}`, `null`, `{"exp": 1e300}`, `{"exp": 1, "EXP": 2, "nbf": -1.5, "aud": ["a"]}`, `{"exp": 1, "exp": 2}`,
		`{"sub": "s", "fanfare": {"subscribe": [{"channel": "a", "scope": "*"}], "admin": true}}`, `{"fanfare": {"Admin": true}}`,
		`{"Fanfare": {"admin": true}, "iss": "i", "aud": "b", "iat": null}`, `{"fanfare": {"work": [{"channel": "a", "Channel": "b"}]}}`,
	} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		var c claims
		var rawClaims map[string]json.RawMessage
		if json.Unmarshal([]byte(text), &c) != nil {
			return
		}
		require.NoError(t, json.Unmarshal([]byte(text), &rawClaims))
		for name, date := range map[string]interface{ Unix() int64 }{"exp": c.ExpiresAt, "nbf": c.NotBefore, "iat": c.IssuedAt} {
			var want *float64
			if raw := rawClaims[name]; raw != nil {
				require.NoError(t, json.Unmarshal(raw, &want))
			}
			require.Equal(t, want == nil, reflect.ValueOf(date).IsNil(), "claim %q must be nil exactly when it is missing or null", name)
			if want != nil {
				require.InDelta(t, *want, date.Unix(), 1, "claim %q", name)
			}
		}
		require.Equal(t, scalarText(rawClaims["sub"]), c.Subject)
		require.Equal(t, scalarText(rawClaims["iss"]), c.Issuer)
		if rawClaims["fanfare"] == nil {
			require.Zero(t, c.Fanfare, "a token without a fanfare claim must have no permissions")
		}
		var roundTripped claims
		require.NoError(t, json.Unmarshal(must(json.Marshal(c)), &roundTripped))
		require.Equal(t, c.Subject, roundTripped.Subject)
		require.Equal(t, c.Fanfare.Admin, roundTripped.Fanfare.Admin)
	})
}
