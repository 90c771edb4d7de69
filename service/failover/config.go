package failover

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
)

// Mode selects which servers a Conn may use. The hub is the Fanfare server that the
// processes on a host share. The local server runs inside this process.
type Mode int

const (
	// Automatic uses the hub and fails over to the local server.
	Automatic Mode = iota
	// HubOnly never fails over. It behaves like an ordinary gRPC connection to the hub.
	HubOnly
	// LocalOnly always uses the local server, which starts on the first call.
	LocalOnly
)

// String returns the name of the mode, as in "hub only".
func (m Mode) String() string {
	switch m {
	case Automatic:
		return "automatic"
	case HubOnly:
		return "hub only"
	case LocalOnly:
		return "local only"
	default:
		return "mode " + strconv.Itoa(int(m))
	}
}

// Config configures a Conn.
type Config struct {
	// Hub is the hub's --grpc address: unix:///PATH, or a loopback host:port. It is
	// required unless Mode is LocalOnly.
	Hub string
	// Database is the PostgreSQL URL that the local server uses. It is required unless Mode
	// is HubOnly. The URL must point to the same database that the hub uses, and the schema
	// must already be migrated. The database role needs the same privileges as the hub's
	// role.
	//
	// The local server holds one LISTEN connection and up to 10 others (two or three
	// under light load).
	Database string
	// ListenDatabase is the URL for the LISTEN connection. Set it if Database points to
	// a transaction pooler. The default is Database.
	ListenDatabase string
	// Schema must match the hub's --schema. The default is "fanfare".
	Schema string
	// Mode defaults to Automatic.
	Mode Mode

	// ConnectTimeout limits the time to connect to the hub, including the HTTP/2 handshake.
	// The default is 5 s.
	ConnectTimeout time.Duration
	// AckTimeout limits the wait for the hub's first response to a subscription. A
	// working hub responds within 20 s even if its database is down. The default is
	// 30 s.
	AckTimeout time.Duration
	// RestartWait is how long calls wait for the hub to come back after a graceful
	// shutdown. When the wait expires, the Conn fails over. The default is 5 s; a negative
	// value disables waiting.
	RestartWait time.Duration

	// Instance identifies the local server's connections in pg_stat_activity. The
	// default is "local:HOST-PID".
	Instance string
	// MaxMessageBytes limits the size of a received message. It must exceed the largest
	// payload by about 30 KiB. The default is 16 MiB.
	MaxMessageBytes int
	// DialOptions, such as interceptors, per-RPC credentials and stats handlers, apply
	// to both the hub and the local server.
	DialOptions []grpc.DialOption
	// Logger receives failover events and the local server's logs. The default is
	// slog.Default().
	Logger *slog.Logger
	// OnFailover, if not nil, is called after each switch from the hub to the local
	// server, with the reason and the underlying error. It must not block, because RPCs
	// on the Conn are delayed until it returns.
	OnFailover func(Reason, error)
}

func (c Config) withDefaults() Config {
	c.Schema = cmp.Or(c.Schema, pgbacklog.DefaultSchema)
	c.ListenDatabase = cmp.Or(c.ListenDatabase, c.Database)
	c.ConnectTimeout = cmp.Or(c.ConnectTimeout, 5*time.Second)
	c.AckTimeout = cmp.Or(c.AckTimeout, 30*time.Second)
	c.RestartWait = max(0, cmp.Or(c.RestartWait, 5*time.Second))
	c.MaxMessageBytes = cmp.Or(c.MaxMessageBytes, 16<<20)
	c.Logger = cmp.Or(c.Logger, slog.Default())
	if c.Instance == "" {
		c.Instance = defaultInstance()
	}
	return c
}

func defaultInstance() string {
	host, err := os.Hostname()
	if err != nil {
		host = "unknown"
	}
	return "local:" + host + "-" + strconv.Itoa(os.Getpid())
}

// validate must be called after withDefaults.
func (c *Config) validate() error {
	switch {
	case c.Mode < Automatic || c.Mode > LocalOnly:
		return fmt.Errorf("invalid %s: use Automatic, HubOnly or LocalOnly", c.Mode)
	case c.ConnectTimeout < 0 || c.AckTimeout < 0 || c.MaxMessageBytes < 0:
		return errors.New("ConnectTimeout, AckTimeout and MaxMessageBytes must not be negative")
	}
	if c.Mode != LocalOnly {
		if _, _, err := parseAddress(c.Hub); err != nil {
			return err
		}
	}
	if c.Mode == HubOnly {
		return nil
	}
	if c.Database == "" {
		return fmt.Errorf("missing Database: required in %s mode", c.Mode)
	}
	return errors.Join(c.storeConfig(c.Database).Check(), c.storeConfig(c.ListenDatabase).Check())
}

// storeConfig returns the local server's store configuration. The connection limits are
// low because the local server is used by a single process.
func (c *Config) storeConfig(url string) pgbacklog.Config {
	return pgbacklog.Config{
		URL:        url,
		Schema:     c.Schema,
		Instance:   c.Instance,
		Logger:     c.Logger,
		Lanes:      2, // for publishing to streams that another transaction has locked
		BatchConns: 1, // for batch publishes
		LoadConns:  1, // for loading streams into memory
		PageConns:  2, // for replaying older frames
	}
}

// parseAddress converts a hub address to arguments for net.Dial.
func parseAddress(address string) (network, name string, err error) {
	if name, ok := strings.CutPrefix(address, "unix:"); ok {
		name, ok = strings.CutPrefix(name, "//")
		if !ok || !path.IsAbs(name) {
			return "", "", fmt.Errorf("invalid hub address %q: use unix:///PATH with an absolute path", address)
		}
		return "unix", name, nil
	}
	if !strings.Contains(address, ":") {
		return "", "", fmt.Errorf("invalid hub address %q: use unix:///PATH or host:port", address)
	}
	return "tcp", address, nil
}
