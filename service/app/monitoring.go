package app

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"time"

	"github.com/fanfare-io/fanfare/service/internal/gateway"
	"github.com/fanfare-io/fanfare/service/internal/metrics"
	"github.com/fanfare-io/fanfare/service/internal/replica"
)

// MonitoringConfig configures how metrics, health probes and pprof profiles are served.
type MonitoringConfig struct {
	// Address is the HOST:PORT or unix:///PATH of a private HTTP listener, which has
	// neither TLS nor authentication. If Address is empty, the public HTTP gateway serves
	// /metrics instead.
	Address string
	// Pprof serves /debug/pprof/ on Address.
	Pprof bool
	// ServerCertificates and ClientCertificates are optional. Their expiry times are
	// exported as metrics.
	ServerCertificates, ClientCertificates *Certificates
	// DroppedLogLines, if not nil, returns the total number of lines that the log has lost.
	DroppedLogLines func() uint64
}

// publicHandler returns the gateway's handler for /metrics, or nil if metrics are private.
func (c MonitoringConfig) publicHandler(metrics http.Handler) http.Handler {
	if c.Address != "" {
		return nil
	}
	return metrics
}

// start registers the metrics of the certificates and the log.
// If Address is set, it also starts an HTTP
// server there, which runs until lifecycle stops.
func (c MonitoringConfig) start(ctx context.Context, lifecycle *replica.Lifecycle, registry *metrics.Registry, health http.Handler, logger *slog.Logger) error {
	registry.AddCertificates(c.ServerCertificates.expiry, c.ClientCertificates.expiry)
	if c.DroppedLogLines != nil {
		registry.AddLog(c.DroppedLogLines)
	}
	if c.Address == "" {
		return nil
	}
	lis, err := listen(ctx, "metrics-addr", c.Address, logger)
	if err != nil {
		return err
	}
	logger.Info("serving metrics", "address", dialAddress(lis), "pprof", c.Pprof)
	server := &http.Server{
		Handler:      c.routes(registry, health),
		ReadTimeout:  10 * time.Second,
		WriteTimeout: 30 * time.Second, // pprof extends this timeout by the profile's duration
		IdleTimeout:  90 * time.Second,
		ErrorLog:     slog.NewLogLogger(logger.Handler(), slog.LevelDebug),
	}
	if tcp, ok := lis.Addr().(*net.TCPAddr); ok && tcp.IP.IsLoopback() {
		server.Handler = gateway.LoopbackOnly(server.Handler, nil, "give --metrics-addr another address")
	}
	lifecycle.Start("metrics", func(ctx context.Context) error {
		context.AfterFunc(ctx, func() { _ = server.Close() })
		if err := server.Serve(lis); !errors.Is(err, http.ErrServerClosed) {
			return err
		}
		return nil
	})
	return nil
}

func (c MonitoringConfig) routes(metrics, health http.Handler) http.Handler {
	mux := http.NewServeMux()
	mux.Handle("/metrics", metrics)
	mux.Handle("/healthz", health)
	mux.Handle("/livez", health)
	if c.Pprof {
		// pprof.Cmdline is omitted, because the arguments may contain a database password.
		mux.HandleFunc("/debug/pprof/", pprof.Index)
		mux.HandleFunc("/debug/pprof/profile", pprof.Profile)
		mux.HandleFunc("/debug/pprof/symbol", pprof.Symbol)
		mux.HandleFunc("/debug/pprof/trace", pprof.Trace)
	}
	return mux
}
