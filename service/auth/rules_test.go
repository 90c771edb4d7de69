package auth

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/internal/limits"
)

// signAndVerifyClaims signs and then verifies a token that expires in an hour. fields
// holds the claims other than exp, as the contents of a JSON object without the braces.
func signAndVerifyClaims(t *testing.T, config Config, fields string) (*Identity, error) {
	config.Keys = secretSigner().keys(t, "")
	payload := fmt.Sprintf(`{"exp": %d, %s}`, time.Now().Add(time.Hour).Unix(), fields)
	return newVerifier(t, config).Verify(t.Context(), secretSigner().signText(t, nil, payload))
}

// Config.PermissionsClaim is either the name of a top-level claim or, if it starts with a
// slash, a JSON Pointer (RFC 6901). In a pointer, ~1 stands for "/" and ~0 for "~".
func TestPermissionsClaim(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		location, fields string
		admin            bool
		err              error
	}{
		{"https://example.com/fanfare", `"https://example.com/fanfare": {"admin": true}`, true, nil},
		{"/app_metadata/fanfare", `"app_metadata": {"fanfare": {"admin": true}}, "fanfare": 1`, true, nil},
		{"/a~1b/~01", `"a/b": {"~1": {"admin": true}}`, true, nil},
		{"/a/b", `"fanfare": {"admin": true}`, false, nil},
		{"/a/b", `"/a/b": {"admin": true}, "a": {"B": {"admin": true}}`, false, nil},
		{"/a/b", `"a": null`, false, nil},
		{"/a/b", `"a": {"b": {}, "b": {"admin": true}}`, false, ErrInvalid},
		{"/a/b", `"a": {"b": ["admin"]}`, false, ErrInvalid},
		{"custom:fanfare", `"custom:fanfare": "{\"admin\": true}"`, true, nil},
		{"/a/b", `"a": "{\"b\": {\"admin\": true}}"`, true, nil},
		{"a", `"a": ""`, false, nil},
		{"a", `"a": []`, false, nil},
		{"a", `"a": "admin"`, false, ErrInvalid},
		{"a", `"a": "{\"admin\": true"`, false, ErrInvalid},
		{"a", `"a": "{\"admin\": true} {}"`, false, ErrInvalid},
		{"a", `"a": "{\"admin\": true, \"unless\": 1}"`, false, ErrInvalid},
		{"a", `"a": {"work": [{"channel": "\ud800"}]}`, false, ErrInvalid},
	} {
		identity, err := signAndVerifyClaims(t, Config{PermissionsClaim: c.location}, c.fields)
		assert.ErrorIs(t, err, c.err, c.fields)
		assert.Equal(t, c.admin, identity.AllowsAny(Admin), c.fields)
	}
}

func TestRules_Substitution(t *testing.T) {
	t.Parallel()
	// channel and scope are a rule's patterns, in which {name} is replaced by the value of
	// that claim. fields holds the token's claims. allowed and denied are space-separated
	// lists of streams, each written as CHANNEL=SCOPE.
	for _, c := range []struct{ channel, scope, fields, allowed, denied string }{
		{"inbox", "{sub}", `"sub": "auth0|7"`, "inbox=auth0|7", "inbox=auth0|77 inbox={sub} other=auth0|7"},
		{"{sub}", "{sub}", `"sub": "*"`, "*=*", "a=* *=a"},
		{"{a}", "*", `"a": ["fanfare.feed", "fanfare"]`, "fanfare=a", "fanfare.feed=a"},
		{"fanfare.feed", "{a}", `"a": "orders"`, "fanfare.feed=orders", "fanfare.feed=a"},
		{"fanfare.feed", "{a}/*", `"a": ["a", "fanfare.presence.b"]`, "fanfare.feed=a/c", "fanfare.feed=fanfare.presence.b/c"},
		{"fanfare.feed", "{a}", `"a": ["fan", "fanfare.presence.b"]`, "fanfare.feed=fan", "fanfare.feed=fanfare.presence.b"},
		{"fanfare.feed", "{a}e*", `"a": ["a", "fanfar"]`, "fanfare.feed=ae", "fanfare.feed=fanfare.presence.b"},
		{"fanfare.feed", "fanfare.presence.{a}/*", `"a": "b"`, "fanfare.feed=fanfare.presence.b/c", ""},
		{"fanfare.feed", "*", `"a": "b"`, "fanfare.feed=fanfare.presence.b", ""},
		{"inbox", "{sub}", `"sub": "a*"`, "inbox=a*", "inbox=a inbox=ab"},
		{"{a}", "{b}", `"a": "{b}", "b": "{a}"`, "{b}={a}", "{a}={a} {b}={b}"},
		{"inbox", "{a}", `"b": "x"`, "", "inbox="},
		{"inbox", "{a}", `"a": ["", null, {}, ["x"]]`, "", "inbox="},
		// 2^53+1 would be rounded if the claim were decoded as a float64.
		{"inbox", "{a}", `"a": 9007199254740993`, "inbox=9007199254740993", "inbox=9007199254740992"},
		{"inbox", "{sub}", `"sub": 9007199254740993`, "inbox=9007199254740993", "inbox=9007199254740992"},
		// encoding/json decodes unpaired surrogates and invalid UTF-8 as U+FFFD.
		{"inbox", "{a}", `"a": ["\ud800", "\udc00", "\ufffd", "\u0000", "` + "\xff" + `"]`, "", "inbox=\ufffd inbox=\x00"},
		{"inbox", "{a}", `"a": "\ud83c\udfba"`, "inbox=\U0001f3ba", ""},
		{"inbox", "{a}", `"a": "[\"x\"]"`, `inbox=["x"]`, "inbox=x"},
		{"{/app/tenant}/*", "*", `"app": {"tenant": "a"}`, "a/b=c", "ab/c=d"},
		{"{tenant}/*", "*", `"tenant": "a/b"`, "", "a/b/c=d"},
		{"{a}", "{a}:{b}", `"a": ["x", "y"], "b": [1, 2]`, "x=x:1 x=x:2 y=y:1 y=y:2", "x=y:1"},
	} {
		for name, action := range map[string]Action{
			"subscribe": Subscribe, "publish": Publish, "seal": Seal, "enqueue": Enqueue, "work": Work, "ephemeral": Ephemeral, "presence": Presence,
		} {
			rules := must(ParseRules(fmt.Appendf(nil, `[{%q: [{"channel": %q, "scope": %q}]}]`, name, c.channel, c.scope)))
			identity := must(signAndVerifyClaims(t, Config{Rules: rules}, c.fields))
			for want, streams := range map[bool]string{true: c.allowed, false: c.denied} {
				for stream := range strings.FieldsSeq(streams) {
					channel, scope, _ := strings.Cut(stream, "=")
					assert.Equal(t, want, identity.Allows(action, channel, scope), "%s: %+v", stream, c)
				}
			}
			for a := Subscribe; a <= Edge; a++ {
				implied := a == action || action == Publish && a == Ephemeral || action == Presence && a == Subscribe
				assert.Equal(t, implied && c.allowed != "", identity.AllowsAny(a), "%+v", c)
			}
		}
	}
}

// A claim value is checked against the separators of all rules, even rules that do not match
// the token.
func TestRules_SeparatorsOfOtherRules(t *testing.T) {
	t.Parallel()
	for otherPermission, wantAllowed := range map[string]bool{
		`{"channel": "tenants/{tenant}/*"}`:               false,
		`{"channel": "files", "scope": "{tenant}/*"}`:     false,
		`{"channel": "files/{/tenant}/*"}`:                false, // the same claim as a JSON Pointer
		`{"channel": "tenants/{admin_of}/*"}`:             false, // another claim in the same place
		`{"channel": "files/{admin_of}/*"}`:               true,
		`{"channel": "tenants/", "scope": "{sub}/*"}`:     true,
		`{"channel": "tenants/{tenant}:*", "scope": "*"}`: true,
	} {
		rules := must(ParseRules(fmt.Appendf(nil, `[{"subscribe": [{"channel": "tenants/{tenant}"}]}, {"when": {"a": 1}, "publish": [%s]}]`, otherPermission)))
		identity := must(signAndVerifyClaims(t, Config{Rules: rules}, `"tenant": ["a/orders", "b"]`))
		assert.Equal(t, wantAllowed, identity.Allows(Subscribe, "tenants/a/orders", ""), otherPermission)
		assert.True(t, identity.Allows(Subscribe, "tenants/b", ""), otherPermission)
	}
}

func TestRules_Conditions(t *testing.T) {
	t.Parallel()
	rules := must(ParseRules([]byte(`[
		{"when": {"/realm_access/roles": "ops"}, "admin": true},
		{"when": {"scope": "manage"}, "admin": true},
		{"when": {"scp": "manage"}, "admin": true},
		{"when": {"role": "authenticated", "is_anonymous": false}, "admin": true},
		{"admin": false}]`)))
	for fields, want := range map[string]bool{
		`"realm_access": {"roles": ["user", "ops"]}`:     true,
		`"realm_access": {"roles": ["dev ops"]}`:         false,
		`"realm_access": "ops"`:                          false,
		`"scope": "openid manage"`:                       true,
		`"scp": "openid manage"`:                         true,
		`"scope": "manager"`:                             false,
		`"role": "authenticated", "is_anonymous": false`: true,
		`"role": "authenticated", "is_anonymous": true`:  false,
		`"role": "authenticated"`:                        false,
		`"fanfare": {"admin": true}`:                     true,
	} {
		assert.Equal(t, want, must(signAndVerifyClaims(t, Config{Rules: rules}, fields)).AllowsAny(Admin), fields)
	}
}

// Each quota takes the highest value found in the token or in a matching rule.
func TestRules_RaiseQuota(t *testing.T) {
	t.Parallel()
	config := Config{Rules: must(ParseRules([]byte(`[{"quota": {"calls": 5, "subscriptions": 5}}, {"when": {"a": 1}, "quota": {"calls": 99}}]`)))}
	identity := must(signAndVerifyClaims(t, config, `"fanfare": {"quota": {"calls": 1, "subscriptions": 7, "publish_rate": 9}}`))
	require.Equal(t, limits.Quota{Subscriptions: 7, Calls: 5, PublishRate: 9}, identity.QuotaOwner().Quota)
}

func TestRules_ExpansionLimit(t *testing.T) {
	t.Parallel()
	config := Config{Rules: must(ParseRules([]byte(`[{"work": [{"channel": "{a}", "scope": "{b}"}]}]`)))}
	// The rule expands once for each combination of the 2 values of a and the n values of b.
	for n, want := range map[int]error{maxExpansions / 2: nil, maxExpansions/2 + 1: ErrInvalid} {
		_, err := signAndVerifyClaims(t, config, `"a": [1, 2], "b": [`+strings.Repeat("1,", n-1)+`1]`)
		require.ErrorIs(t, err, want)
	}
}

func TestParseRules_Invalid(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		`{}`:                                  "rules: got a JSON object instead of an array",
		`[{"work": "x"}]`:                     `"work": got a JSON string instead of an array`,
		`[{"quota": {"calls": 1.5}}]`:         "instead of an integer",
		`[{"quota": {"calls": -1}}]`:          "negative",
		`[{"quota": {"call": 1}}]`:            "unknown field",
		`[{}, {"unless": {}}]`:                `rule 2: unknown field "unless"`,
		`[{"when": null}]`:                    "JSON object",
		`[{"when": {"a": 1, "a": 2}}]`:        "duplicate",
		`[{"when": {"a": ["x"]}}]`:            `"a" must be`,
		`[{"work": [{"scope": "x"}]}]`:        `"channel" is required`,
		`[{"work": [{"channel": "{sub"}]}]`:   "placeholder",
		`[{"work": [{"channel": "{}"}]}]`:     "placeholder",
		`[{"work": [{"channel": "{a}{b}"}]}]`: "placeholder",
		`[{"work": [{"channel": "{sub}*"}]}]`: "placeholder",
	} {
		_, err := ParseRules([]byte(text))
		assert.ErrorContains(t, err, want, text)
	}
}
