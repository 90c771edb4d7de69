package pgurl

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestResolveSettings_BothSyntaxes(t *testing.T) {
	for _, connString := range []string{
		"postgres://app:p?w@db1,db2:5433/app?sslmode=require&passfile=/it's%20a+b",
		`host=db1,db2 password = p?w sslmode=require passfile='/it\'s a+b'`,
	} {
		s, err := resolveSettings(connString)
		require.NoError(t, err)
		require.Equal(t, "/it's a+b", s["passfile"], connString)
		require.Equal(t, "p?w", s["password"], connString)
	}
}
