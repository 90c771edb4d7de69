package auth

import (
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"math"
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
	parts := map[string]any{"alg": s.method.Alg(), "typ": "JWT"}
	for name, value := range header {
		parts[name] = value
	}
	text := base64.RawURLEncoding.EncodeToString(must(json.Marshal(parts))) + "." + base64.RawURLEncoding.EncodeToString([]byte(claims))
	return text + "." + base64.RawURLEncoding.EncodeToString(must(s.method.Sign(text, s.key)))
}

// golang-jwt ignores crit, which an issuer may use to bind a token to a client.
func TestVerifier_RejectsCritHeader(t *testing.T) {
	t.Parallel()
	v := newVerifier(t, Config{Keys: secretSigner().keys(t, "")})
	for _, crit := range []any{[]string{"https://example.com/bound-to"}, []string{"b64"}, []string{"exp"}, []string{}, "exp", nil} {
		token := secretSigner().signText(t, map[string]any{"crit": crit, "https://example.com/bound-to": "x"}, expiringIn(600))
		if _, err := v.Verify(t.Context(), token); !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), "crit") {
			t.Errorf("crit is %v: %v", crit, err)
		}
	}
	assert.NoError(t, verifyError(t, v, secretSigner().signText(t, map[string]any{"CRIT": []string{"x"}}, expiringIn(600))))
}

// expiringIn returns JSON claims with a relative exp and additional members.
func expiringIn(seconds int, more ...string) string {
	return fmt.Sprintf(`{"exp": %d%s}`, time.Now().Unix()+int64(seconds), strings.Join(append([]string{""}, more...), ", "))
}

// encoding/json matches names case-insensitively and keeps the last duplicate. Users who
// can add custom claims could exploit that to override exp or grant permissions.
func TestClaims_NamesAreExactAndUnique(t *testing.T) {
	t.Parallel()
	v := newVerifier(t, Config{Keys: secretSigner().keys(t, ""), Issuer: "me"})
	for _, c := range []struct {
		name, claims string
		want         error
	}{
		{"exp has passed, EXP has not", expiringIn(-1000, `"iss": "me"`, fmt.Sprintf(`"EXP": %d`, time.Now().Unix()+600)), ErrExpired},
		{"EXP alone", fmt.Sprintf(`{"EXP": %d, "iss": "me"}`, time.Now().Unix()+600), ErrInvalid},
		{"NBF is ignored", expiringIn(600, `"iss": "me"`, `"NBF": 99999999999`), nil},
		{"Iss does not override iss", expiringIn(600, `"iss": "you"`, `"Iss": "me"`), ErrInvalid},
		{"exp twice", expiringIn(-1000, `"iss": "me"`, fmt.Sprintf(`"exp": %d`, time.Now().Unix()+600)), ErrInvalid},
		{"exp twice, once escaped", expiringIn(-1000, `"iss": "me"`, fmt.Sprintf(`"\u0065xp": %d`, time.Now().Unix()+600)), ErrInvalid},
		{"fanfare twice", expiringIn(600, `"iss": "me"`, `"fanfare": {}`, `"fanfare": {"admin": true}`), ErrInvalid},
		{"unknown claim twice", expiringIn(600, `"iss": "me"`, `"x": 1`, `"x": 1`), ErrInvalid},
		{"Fanfare after fanfare", expiringIn(600, `"iss": "me"`, `"fanfare": {}`, `"Fanfare": {"admin": true}`), nil},
		{"Fanfare before fanfare", expiringIn(600, `"iss": "me"`, `"Fanfare": {"admin": true}`, `"fanfare": {}`), nil},
		{"Fanfare alone", expiringIn(600, `"iss": "me"`, `"Fanfare": {"admin": true}`), nil},
		{"Admin", expiringIn(600, `"iss": "me"`, `"fanfare": {"Admin": true}`), ErrInvalid},
		{"Subscribe", expiringIn(600, `"iss": "me"`, `"fanfare": {"Subscribe": [{"channel": "a"}]}`), ErrInvalid},
		{"Unicode case folding", expiringIn(600, `"iss": "me"`, `"fanfare": {"ſubscribe": [{"channel": "a"}]}`), ErrInvalid},
		{"a list twice", expiringIn(600, `"iss": "me"`, `"fanfare": {"publish": [], "publish": [{"channel": "a"}]}`), ErrInvalid},
		{"Scope", expiringIn(600, `"iss": "me"`, `"fanfare": {"subscribe": [{"channel": "a", "Scope": "*"}]}`), ErrInvalid},
		{"channel twice", expiringIn(600, `"iss": "me"`, `"fanfare": {"subscribe": [{"channel": "a", "channel": "*"}]}`), ErrInvalid},
		{"a permission null", expiringIn(600, `"iss": "me"`, `"fanfare": {"subscribe": [null]}`), ErrInvalid},
		{"very long name", expiringIn(600, `"iss": "me"`, `"fanfare": {"`+strings.Repeat("x", 4000)+`": 1}`), ErrInvalid},
		{"no object", `[]`, ErrInvalid},
		{"null", `null`, ErrInvalid},
		{"trailing data", expiringIn(600, `"iss": "me"`) + "{}", ErrInvalid},
	} {
		identity, err := v.Verify(t.Context(), secretSigner().signText(t, nil, c.claims))
		if !errors.Is(err, c.want) || err == nil && (identity.Allows(Admin, "", "") || identity.AllowsAny(Subscribe)) {
			t.Errorf("%s: %+v, %v", c.name, identity, err)
		}
		if err != nil && len(err.Error()) > 500 {
			t.Errorf("%s: an error of %d bytes", c.name, len(err.Error()))
		}
	}
}

// An nbf that overflows int64 must not wrap around to a time in the past.
func TestClaims_TimestampRange(t *testing.T) {
	t.Parallel()
	v := newVerifier(t, Config{Keys: secretSigner().keys(t, "")})
	for claims, want := range map[string]error{
		expiringIn(600, `"nbf": 1e300`):                     ErrInvalid,
		expiringIn(600, `"nbf": 9223372036854775808`):       ErrInvalid,
		expiringIn(600, `"nbf": -1e300`):                    ErrInvalid,
		expiringIn(600, `"nbf": 1e400`):                     ErrInvalid,
		expiringIn(600, `"iat": 1e19`):                      ErrInvalid,
		expiringIn(600, `"iat": -1e19`):                     ErrInvalid,
		expiringIn(600, `"nbf": 253402300800`):              ErrInvalid,
		expiringIn(600, `"nbf": "0"`):                       ErrInvalid,
		expiringIn(600, `"nbf": 0`, `"iat": -253402300799`): nil,
		expiringIn(600, `"nbf": null`, `"iat": 1.5`):        nil,
		`{"exp": 253402300799.5}`:                           nil,
		`{"exp": 253402300800}`:                             ErrInvalid,
		`{"exp": -253402300799}`:                            ErrExpired,
		`{"exp": -1e19}`:                                    ErrInvalid,
		`{"exp": -9223372036854775809}`:                     ErrInvalid,
		`{"exp": "253402300799"}`:                           ErrInvalid,
	} {
		assert.ErrorIs(t, verifyError(t, v, secretSigner().signText(t, nil, claims)), want, claims)
	}
}

// Accepted claims must agree with a case-sensitive decoding of the same JSON.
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
		var exact map[string]json.RawMessage
		if json.Unmarshal([]byte(text), &c) != nil {
			return
		}
		require.NoError(t, json.Unmarshal([]byte(text), &exact))
		for name, date := range map[string]interface{ Unix() int64 }{"exp": c.ExpiresAt, "nbf": c.NotBefore, "iat": c.IssuedAt} {
			var want *float64
			if raw := exact[name]; raw != nil {
				require.NoError(t, json.Unmarshal(raw, &want))
			}
			if none := reflect.ValueOf(date).IsNil(); none != (want == nil) {
				t.Fatalf("%q: %s is %v", text, name, date)
			} else if !none && math.Abs(float64(date.Unix())-*want) > 1 {
				t.Fatalf("%q: %s is %d", text, name, date.Unix())
			}
		}
		var subject, issuer string
		_, _ = json.Unmarshal(exact["sub"], &subject), json.Unmarshal(exact["iss"], &issuer)
		require.Equal(t, subject, c.Subject)
		require.Equal(t, issuer, c.Issuer)
		if exact["fanfare"] == nil && !reflect.DeepEqual(c.Fanfare, Permissions{}) {
			t.Fatalf("%q allows %+v", text, c.Fanfare)
		}
		var again claims
		if err := json.Unmarshal(must(json.Marshal(c)), &again); err != nil || again.Subject != c.Subject || again.Fanfare.Admin != c.Fanfare.Admin {
			t.Fatalf("%q: %+v, again %+v, %v", text, c, again, err)
		}
	})
}
