package app

import (
	"net"
	"sync/atomic"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	healthgrpc "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service"
)

// startupServer serves gRPC while the database is unreachable at startup. It reports
// live but not ready, so that a liveness probe does not restart the process, and rejects
// all other RPCs as UNAVAILABLE.
type startupServer struct {
	grpc *grpc.Server
	done chan struct{}
}

// serveStartup starts a startupServer on s. Stopping it leaves s open.
func serveStartup(s socket, placeholder *service.Server) *startupServer {
	states := health.NewServer()
	states.SetServingStatus("", healthgrpc.HealthCheckResponse_NOT_SERVING)
	states.SetServingStatus(fanfarev1.FanfareService_ServiceDesc.ServiceName, healthgrpc.HealthCheckResponse_NOT_SERVING)
	states.SetServingStatus(fanfarev1.WorkService_ServiceDesc.ServiceName, healthgrpc.HealthCheckResponse_NOT_SERVING)
	states.SetServingStatus(service.LivenessService, healthgrpc.HealthCheckResponse_SERVING)
	w := &startupServer{
		grpc: placeholder.NewHealthOnlyServer(states, rejectDuringStartup),
		done: make(chan struct{}),
	}
	go func() {
		defer close(w.done)
		// If the socket itself is broken, the real server reports it.
		_ = w.grpc.Serve(placeholder.LimitListener(&borrowedSocket{socket: s}))
	}()
	return w
}

func rejectDuringStartup(_ any, stream grpc.ServerStream) error {
	message := waitingForDatabase
	if method, _ := grpc.MethodFromServerStream(stream); service.Methods()[method].Publishes {
		message += "; nothing was stored"
	}
	st, err := status.New(codes.Unavailable, message).WithDetails(
		&errdetails.ErrorInfo{Domain: service.ErrorDomain, Reason: reasonStoreUnavailable},
		&errdetails.RetryInfo{RetryDelay: durationpb.New(time.Second)})
	if err != nil {
		return err
	}
	return st.Err()
}

// stop returns once another server can accept on the socket.
func (w *startupServer) stop() {
	w.grpc.Stop()
	<-w.done
}

// borrowedSocket makes Close interrupt Accept without closing the socket, so that no
// connection is refused during the handover to the real server.
type borrowedSocket struct {
	socket
	closed atomic.Bool
}

func (l *borrowedSocket) Accept() (net.Conn, error) {
	conn, err := l.socket.Accept()
	if err != nil && l.closed.Load() {
		return nil, net.ErrClosed
	}
	return conn, err
}

func (l *borrowedSocket) Close() error {
	l.closed.Store(true)
	return l.SetDeadline(time.Now())
}
