package app

import (
	"github.com/fanfare-io/fanfare/service/internal/gateway"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/internal/presence"
	"github.com/fanfare-io/fanfare/service/internal/replica"
	"github.com/fanfare-io/fanfare/service/internal/work"
)

// Parts of [ServeConfig] and [EdgeConfig] that internal packages define. The CLI cannot
// import those packages.
type (
	// GatewayConfig configures the HTTP port.
	GatewayConfig = gateway.Config
	// PostgreSQLConfig configures the PostgreSQL store and its listener.
	PostgreSQLConfig = replica.PostgreSQLConfig
	// PresenceConfig configures the presence holder.
	PresenceConfig = presence.Config
	// Quota limits the resources that one identity may use.
	Quota = limits.Quota
	// WorkConfig configures the task dispatcher.
	WorkConfig = work.Config
)

// Defaults and limits of the fields of those types.
const (
	DefaultHTTPConnections    = gateway.DefaultMaxConnections
	DefaultPresenceGrace      = presence.DefaultGrace
	DefaultQuotaCalls         = limits.DefaultCalls
	DefaultQuotaPublishRate   = limits.DefaultPublishRate
	DefaultQuotaSubscriptions = limits.DefaultSubscriptions
	DefaultTaskPollInterval   = work.DefaultPollInterval
	MinTaskPollInterval       = work.MinPollInterval
	MaxTaskPollInterval       = work.MaxPollInterval
)
