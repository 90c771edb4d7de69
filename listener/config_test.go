package listener

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestConfig_UnsupportedSecuritySetting(t *testing.T) {
	t.Setenv("PGGSSENCMODE", "require")
	_, err := Config{URL: "postgres://db"}.connConfig()
	require.ErrorContains(t, err, "PGGSSENCMODE")
}
