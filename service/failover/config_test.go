package failover

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestNew_InvalidConfig(t *testing.T) {
	t.Setenv(HubEnv, "")
	const hub, database = "unix:///run/fanfare/fanfare.sock", "postgres://h/d"
	for name, config := range map[string]Config{
		"hub only without a hub": {Database: database, HubOnly: true},
		"no database":            {Hub: hub},
		"no hub and no database": {},
		"negative timeout":       {Hub: hub, Database: database, AckTimeout: -1},
		"reserved schema":        {Hub: hub, Database: database, Schema: "pg_x"},
		"malformed database URL": {Hub: hub, Database: "postgres://h:x/d"},
		"malformed listen URL":   {Hub: hub, Database: database, ListenDatabase: "postgres://h:x/d"},
	} {
		_, err := New(config)
		assert.Error(t, err, name)
	}
}

func TestNew_InvalidHubAddress(t *testing.T) {
	for _, address := range []string{
		"/run/f.sock", "unix://run/f.sock", "unix:/run/f.sock", "localhost", "localhost:", "localhost:0",
		"localhost:74200", "localhost:7420 ", "http://localhost", "tcp://localhost:7420", " unix:///run/f.sock",
	} {
		t.Setenv(HubEnv, address)
		_, err := New(Config{Database: "postgres://h/d"})
		assert.ErrorContains(t, err, "FANFARE_HUB", address)
		_, err = New(Config{Hub: address, Database: "postgres://h/d"})
		assert.ErrorContains(t, err, "Config.Hub", address)
	}
}

func TestNew_SelectsHub(t *testing.T) {
	const hub, database = "unix:///run/fanfare/fanfare.sock", "postgres://h/d"
	for name, tt := range map[string]struct {
		env    string
		config Config
		want   string
	}{
		"no hub":                             {"", Config{Database: database}, NoHub},
		"environment":                        {hub, Config{Database: database}, hub},
		"disabled by the environment":        {"off", Config{Database: database}, NoHub},
		"hub only":                           {hub, Config{HubOnly: true}, hub},
		"config overrides the environment":   {hub, Config{Hub: "127.0.0.1:7420", Database: database}, "127.0.0.1:7420"},
		"config overrides a malformed value": {"x", Config{Hub: "[::1]:7420", Database: database}, "[::1]:7420"},
		"disabled by the config":             {hub, Config{Hub: NoHub, Database: database}, NoHub},
	} {
		t.Run(name, func(t *testing.T) {
			t.Setenv("FANFARE_HUB", tt.env)
			c, err := New(tt.config)
			require.NoError(t, err)
			assert.Equal(t, tt.want, c.cfg.Hub)
			assert.Equal(t, tt.want != NoHub, c.UsesHub())
			assert.NoError(t, c.Close())
		})
	}
}
