package replica

import (
	"context"
	"log/slog"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/listener"
	"github.com/fanfare-io/fanfare/service"
	"github.com/fanfare-io/fanfare/service/hub"
)

// The entry points in this file are superseded by Start. Delete the file once cmd/fanfare uses Start.

// OpenStore is a store that is open, with the bus that tells of its commits and
// what has to run for both. Who made it closes the store, when everything else has
// ended.
type OpenStore struct {
	backlog.Store
	// MaxFrameBytes bounds a payload.
	MaxFrameBytes int

	Bus hub.Bus
	// RunBus tells the hub of commits, until ctx ends.
	RunBus func(ctx context.Context, h *hub.Hub) error
	// Parts run before the hub and until it has ended, in this order.
	Parts []Part
}

// Part is something that has to run.
type Part struct {
	Name string
	// Run returns nil after ctx has ended, and an error otherwise.
	Run func(ctx context.Context) error
}

// OpenPostgreSQL opens a store on a migrated schema, with a listener as its bus.
// Connections that listen go to listenURL, which must lead to PostgreSQL itself; the
// store's own may lead through a transaction pooler. A server that cannot be reached
// is backlog.ErrUnavailable.
func OpenPostgreSQL(ctx context.Context, config pgbacklog.Config, listenURL string) (*OpenStore, error) {
	store, err := pgbacklog.Open(ctx, config)
	if err != nil {
		return nil, err
	}
	listening, err := listener.New(listener.Config{
		URL:       listenURL,
		Instance:  config.Instance,
		OriginSQL: store.OriginSQL(),
		Logger:    config.Logger,
		Probe:     store.Notify,
	})
	if err != nil {
		store.Close()
		return nil, err
	}
	bus := listener.NewBus(listening, store.NotifyChannel(), keyLoader(store), config.Logger)
	return &OpenStore{
		Store:         store,
		MaxFrameBytes: store.MaxFrameBytes(),
		Bus:           bus,
		RunBus:        func(ctx context.Context, h *hub.Hub) error { return bus.Run(ctx, h) },
		Parts:         []Part{{"store", store.Run}, {"listener", listening.Run}},
	}, nil
}

// OpenPolling is OpenPostgreSQL for a database that nobody can listen to: it is asked
// at an interval.
func OpenPolling(ctx context.Context, config pgbacklog.Config, interval time.Duration) (*OpenStore, error) {
	store, err := pgbacklog.Open(ctx, config)
	if err != nil {
		return nil, err
	}
	poll := listener.NewPoll(listener.PollConfig{Origin: originLoader(store), Interval: interval, Logger: config.Logger})
	return &OpenStore{
		Store:         store,
		MaxFrameBytes: store.MaxFrameBytes(),
		Bus:           poll,
		RunBus:        func(ctx context.Context, h *hub.Hub) error { return poll.Run(ctx, h) },
		Parts:         []Part{{"store", store.Run}},
	}, nil
}

// StartServer starts what the store needs to run, a hub on it, and a server on
// both, which the caller registers with a grpc server. The store stays open. The
// largest payload is the store's, whatever config says.
func (p *Lifecycle) StartServer(store *OpenStore, hubConfig hub.Config, config service.Config) *service.Server {
	warnOfLargeFrames(store.MaxFrameBytes, config.Logger)
	for _, part := range store.Parts {
		p.Start(part.Name, part.Run)
	}
	h := hub.New(store.Bus, store, service.EncodeFrame, hubConfig)
	p.Start("hub", h.Run)
	p.Start("bus", func(ctx context.Context) error { return store.RunBus(ctx, h) })
	config.MaxFrameBytes = store.MaxFrameBytes
	server := service.New(store, h, store.Bus, config)
	p.Start("health", server.Run)
	return server
}

func warnOfLargeFrames(maxFrameBytes int, logger *slog.Logger) {
	if logger == nil {
		logger = slog.Default()
	}
	if maxFrameBytes > defaultReceiveLimit-frameOverhead {
		logger.Warn("the largest frames exceed what gRPC clients receive by default: they must raise their limit",
			"max_frame_bytes", maxFrameBytes, "default_limit", defaultReceiveLimit)
	}
}
