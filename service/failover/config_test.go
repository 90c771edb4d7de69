package failover

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestNew_InvalidConfig(t *testing.T) {
	const hub, database = "unix:///run/fanfare/fanfare.sock", "postgres://h/d"
	for name, config := range map[string]Config{
		"no hub":                           {Database: database},
		"no database":                      {Hub: hub},
		"local-only mode without database": {Mode: LocalOnly},
		"relative socket path":             {Hub: "unix://run/f.sock", Database: database},
		"socket URL with a single slash":   {Hub: "unix:/run/f.sock", Database: database},
		"unknown mode":                     {Hub: hub, Database: database, Mode: 3},
		"negative timeout":                 {Hub: hub, Database: database, AckTimeout: -1},
		"reserved schema":                  {Hub: hub, Database: database, Schema: "pg_x"},
		"malformed database URL":           {Hub: hub, Database: "postgres://h:x/d"},
		"malformed listen URL":             {Hub: hub, Database: database, ListenDatabase: "postgres://h:x/d"},
	} {
		_, err := New(config)
		assert.Error(t, err, name)
	}
}

func TestNew_ValidConfig(t *testing.T) {
	const hub, database = "unix:///run/fanfare/fanfare.sock", "postgres://h/d"
	for name, config := range map[string]Config{
		"default mode":                  {Hub: hub, Database: database},
		"hub only":                      {Hub: hub, Mode: HubOnly},
		"local only":                    {Database: database, Mode: LocalOnly},
		"hub on a loopback TCP address": {Hub: "127.0.0.1:7420", Database: database},
	} {
		t.Run(name, func(t *testing.T) {
			c, err := New(config)
			require.NoError(t, err)
			assert.Equal(t, config.Mode != LocalOnly, c.UsesHub())
			assert.NoError(t, c.Close())
		})
	}
}
