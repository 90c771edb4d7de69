package cli

import (
	"context"
	"errors"
	"fmt"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthgrpc "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
)

func (p *program) healthCommand() *cobra.Command {
	var c connection
	cmd := &cobra.Command{
		Use:   "health [SERVICE]",
		Short: "Check whether a server is ready",
		Long: `Query the server's grpc.health.v1 service and print the status. The exit code is 0
for SERVING and 1 otherwise.

Without SERVICE, check readiness: the database is reachable and, on PostgreSQL,
the LISTEN connection is active. The service "liveness" reports SERVING for as
long as the process runs, and "stable" after 10 seconds of unbroken readiness.`,
		Example: `  fanfare health
  fanfare health liveness --server 127.0.0.1:7421`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) > 1 {
				return usagef("expected at most one SERVICE, got %d arguments", len(args))
			}
			if len(args) == 1 && !utf8.ValidString(args[0]) {
				return usagef("SERVICE %q is not valid UTF-8", args[0])
			}
			return nil
		},
		RunE: withFailureExitCode(func(cmd *cobra.Command, args []string) error {
			service := ""
			if len(args) == 1 {
				service = args[0]
			}
			return p.checkHealth(cmd.Context(), &c, service)
		}),
	}
	c.addFlags(cmd)
	c.addTimeoutFlag(cmd, healthTimeout, "request timeout")
	return cmd
}

// healthTimeout is short because a slow server counts as unhealthy.
const healthTimeout = 5 * time.Second

func (p *program) checkHealth(ctx context.Context, c *connection, service string) error {
	return c.call(ctx, func(ctx context.Context, conn *grpc.ClientConn) error {
		response, err := healthgrpc.NewHealthClient(conn).Check(ctx, &healthgrpc.HealthCheckRequest{Service: service})
		if status.Code(err) == codes.NotFound {
			return fmt.Errorf("server at %s has no health service %q", c.server, service)
		}
		if err != nil {
			return err
		}
		if _, err := fmt.Fprintln(p.stdout, response.GetStatus()); err != nil {
			return &outputError{err}
		}
		if response.GetStatus() != healthgrpc.HealthCheckResponse_SERVING {
			return errors.New("server is not ready; check its log or /healthz")
		}
		return nil
	})
}
