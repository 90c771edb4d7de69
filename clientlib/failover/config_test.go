package failover

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestConfigurationsThatCannotWork(t *testing.T) {
	const hub, database = "unix:///run/fanfare/fanfare.sock", "postgres://h/d"
	for name, test := range map[string]struct {
		config Config
		says   string
	}{
		"no hub":             {Config{Database: database}, "neither unix:///PATH nor host:port"},
		"no database":        {Config{Hub: hub}, "automatic needs a Database"},
		"no database at all": {Config{Mode: LocalOnly}, "own only needs a Database"},
		"relative socket":    {Config{Hub: "unix://run/f.sock", Database: database}, "absolute path"},
		"gRPC's form":        {Config{Hub: "unix:/run/f.sock", Database: database}, "is not unix:///PATH"},
		"mode":               {Config{Hub: hub, Database: database, Mode: 3}, "there is no mode 3"},
		"timeout":            {Config{Hub: hub, Database: database, AckTimeout: -1}, "must not be negative"},
		"schema":             {Config{Hub: hub, Database: database, Schema: "pg_x"}, "reserved"},
		"database":           {Config{Hub: hub, Database: "postgres://h:x/d"}, "cannot be parsed"},
		"listen database":    {Config{Hub: hub, Database: database, ListenDatabase: "postgres://h:x/d"}, "cannot be parsed"},
	} {
		t.Run(name, func(t *testing.T) {
			c, err := New(test.config)
			if err == nil || !strings.Contains(err.Error(), test.says) {
				t.Errorf("New: %v", err)
			}
			if err == nil {
				c.Close()
			}
		})
	}
}

func TestConfigurationsThatCanWork(t *testing.T) {
	const hub, database = "unix:///run/fanfare/fanfare.sock", "postgres://h/d"
	for name, config := range map[string]Config{
		"automatic":   {Hub: hub, Database: database},
		"hub only":    {Hub: hub, Mode: HubOnly},
		"own only":    {Database: database, Mode: LocalOnly},
		"on loopback": {Hub: "127.0.0.1:7420", Database: database},
	} {
		t.Run(name, func(t *testing.T) {
			c, err := New(config)
			require.NoError(t, err)
			if c.UsesHub() == (config.Mode == LocalOnly) {
				t.Errorf("before the first call: %+v", c.State())
			}
			assert.NoError(t, c.Close())
		})
	}
}
