package pgurl

import (
	"crypto/tls"
	"os"
	"path/filepath"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"
)

func enforce(t *testing.T, connString string) (*pgconn.Config, error) {
	t.Helper()
	config, err := pgconn.ParseConfig(connString)
	require.NoError(t, err)
	return config, EnforceSecurityOptions(config)
}

func TestEnforceSecurityOptions_EverySource(t *testing.T) {
	for _, tt := range []struct{ name, variable, refused, accepted string }{
		{"gssencmode", "PGGSSENCMODE", "require", "disable"},
		{"gssencmode", "PGGSSENCMODE", "REQUIRE", "prefer"},
		{"requiressl", "PGREQUIRESSL", "1", "0"},
		{"ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION", "TLSv1.4", "TLSv1.2"},
		{"sslcrl", "PGSSLCRL", "root.crl", ""},
		{"sslcrldir", "PGSSLCRLDIR", "crls", ""},
		{"requirepeer", "PGREQUIREPEER", "postgres", ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			connStrings := func(value string) []string {
				setting, file := tt.name+"="+value, filepath.Join(t.TempDir(), "services")
				require.NoError(t, os.WriteFile(file, []byte("[s]\nhost=db\n"+setting), 0o600))
				t.Setenv("PGSERVICEFILE", file)
				return []string{"postgres://db?" + setting, "host=db " + setting, "service=s"}
			}
			for _, s := range connStrings(tt.refused) {
				_, err := enforce(t, s)
				require.ErrorContains(t, err, tt.name, s)
			}
			t.Setenv(tt.variable, tt.refused)
			_, err := enforce(t, "host=db")
			require.ErrorContains(t, err, tt.variable)
			for _, s := range connStrings(tt.accepted) { // each overrides the environment
				config, err := enforce(t, s)
				require.NoError(t, err, s)
				require.NotContains(t, config.RuntimeParams, tt.name)
			}
		})
	}
}

func TestEnforceSecurityOptions_TLS(t *testing.T) {
	t.Setenv("PGREQUIRESSL", "1")
	t.Setenv("PGSSLMINPROTOCOLVERSION", "TLSv1.3")
	config, err := enforce(t, "host=a,b,/tmp sslmode=require")
	require.NoError(t, err)
	require.EqualValues(t, tls.VersionTLS13, config.TLSConfig.MinVersion)
	require.EqualValues(t, tls.VersionTLS13, config.Fallbacks[0].TLSConfig.MinVersion)
}
