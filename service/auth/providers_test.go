package auth

import (
	"encoding/json"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/golang-jwt/jwt/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// The guide's recipes must make a provider's operators admins, and nobody who has only edited a
// profile, requested a scope, or created a tenant. The claims have each provider's documented shape.
func TestGuide_ProviderRecipes(t *testing.T) {
	t.Parallel()
	guide, err := os.ReadFile("../../docs/guides/authentication.md")
	require.NoError(t, err)
	providers := map[string]struct {
		user, operator string
		strangers      []string
	}{
		"Amazon Cognito": {
			`{"iss": "https://cognito-idp.REGION.amazonaws.com/POOL", "token_use": "access", "client_id": "CLIENT", "scope": "aws.cognito.signin.user.admin"}`,
			`{"cognito:groups": ["staff", "operators"]}`,
			[]string{
				`{"custom:fanfare": "{\"admin\": true}", "custom:groups": "operators", "username": "operators"}`,
				`{"cognito:groups": ["operators"], "client_id": "OTHER"}`,
			},
		},
		"Auth0": {
			`{"iss": "https://TENANT.auth0.com/", "aud": ["API", "https://TENANT.auth0.com/userinfo"], "scope": "openid", "permissions": []}`,
			`{"permissions": ["read", "operate"]}`,
			[]string{`{"scope": "openid operate"}`, `{"permissions": ["operate"], "aud": "OTHER"}`},
		},
		"Clerk": {
			`{"iss": "FRONTEND_API_URL", "azp": "https://example.com", "v": 2, "fva": [7, -1]}`,
			`{"o": {"id": "ORGANIZATION", "rol": "admin", "slg": "staff"}}`,
			[]string{`{"o": {"id": "OTHER", "rol": "admin", "slg": "ORGANIZATION"}}`, `{"o": {"id": "ORGANIZATION", "rol": "member"}}`},
		},
		"Firebase": {
			`{"iss": "https://securetoken.google.com/PROJECT", "aud": "PROJECT", "firebase": {"identities": {}, "sign_in_provider": "anonymous"}}`,
			`{"operator": true}`,
			[]string{`{"name": "operator"}`, `{"operator": true, "iss": "https://securetoken.google.com/OTHER", "aud": "OTHER"}`},
		},
		"Keycloak": {
			`{"iss": "https://HOST/realms/REALM", "aud": "account", "azp": "CLIENT", "realm_access": {"roles": ["offline_access"]}}`,
			`{"realm_access": {"roles": ["offline_access", "operator"]}}`,
			[]string{
				`{"preferred_username": "operator", "resource_access": {"OTHER": {"roles": ["operator"]}}}`,
				`{"realm_access": {"roles": ["operator"]}, "azp": "OTHER"}`,
			},
		},
		"Microsoft Entra ID": {
			`{"iss": "https://login.microsoftonline.com/TENANT/v2.0", "aud": "CLIENT", "tid": "TENANT", "ver": "2.0", "scp": "access"}`,
			`{"roles": ["operator"]}`,
			[]string{
				`{"scp": "operator", "preferred_username": "operator"}`,
				`{"roles": ["operator"], "iss": "https://login.microsoftonline.com/OTHER/v2.0", "tid": "OTHER"}`,
				`{"roles": ["operator"], "aud": "OTHER"}`,
			},
		},
		"Supabase": {
			`{"iss": "https://PROJECT.supabase.co/auth/v1", "aud": "authenticated", "role": "authenticated", "app_metadata": {"provider": "email"}}`,
			`{"app_metadata": {"provider": "email", "role": "operator"}}`,
			[]string{`{"user_metadata": {"role": "operator", "fanfare": {"admin": true}}}`, `{"is_anonymous": true, "app_metadata": {}}`},
		},
	}
	rows := regexp.MustCompile("(?m)^\\| ([^|,]+)[^|]* \\| `(--jwt-[^`]+)` \\| `(\\{[^`]+\\})`").FindAllStringSubmatch(string(guide), -1)
	require.Len(t, rows, len(providers))
	for _, row := range rows {
		name, flags, when := row[1], strings.Fields(row[2]), row[3]
		require.Contains(t, providers, name)
		config := Config{Keys: rsaSigner().keys(t, ""), Rules: must(ParseRules([]byte(`[{"admin": true, "when": ` + when + `}]`)))}
		for i := 0; i < len(flags); i += 2 {
			*map[string]*string{"--jwt-issuer": &config.Issuer, "--jwt-audience": &config.Audience}[flags[i]] = flags[i+1]
		}
		verifier, provider := newVerifier(t, config), providers[name]
		isAdmin := func(claims string) bool {
			identity, _ := verifier.Verify(t.Context(), rsaSigner().sign(t, claim("fanfare", nil), func(token *jwt.Token) {
				all := token.Claims.(jwt.MapClaims)
				require.NoError(t, json.Unmarshal([]byte(provider.user), &all))
				require.NoError(t, json.Unmarshal([]byte(claims), &all))
			}))
			return identity.Allows(Admin, "", "")
		}
		assert.True(t, isAdmin(provider.operator), name)
		for _, claims := range append(provider.strangers, "{}") {
			assert.False(t, isAdmin(claims), "%s: %s", name, claims)
		}
	}
}
