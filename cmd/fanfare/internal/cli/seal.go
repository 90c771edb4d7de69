package cli

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func (p *program) sealCommand() *cobra.Command {
	var c connection
	cmd := &cobra.Command{
		Use:   "seal CHANNEL SCOPE",
		Short: "Mark a stream as complete and keep its frames",
		Long: `Seal a stream, which marks it as complete, and print its final position. Current
and future subscribers receive the retained frames, and then their subscriptions
end. Publishing to the stream fails until you close it with "fanfare close" or
its stream-retention period ends (see "fanfare policy --help").

Sealing a sealed stream is not an error. A stream that is closed or does not exist
becomes an empty sealed stream.`,
		Example: `  fanfare seal builds/log 42`,
		Args:    validateStreamArgs,
		RunE: withFailureExitCode(func(cmd *cobra.Command, args []string) error {
			response, err := c.sealStream(cmd.Context(), streamFromArgs(args))
			if err != nil {
				return withRetryAdvice(err, "the stream may have been sealed; it is safe to retry")
			}
			if response.GetAlreadySealed() {
				fmt.Fprintln(p.stderr, "stream is already sealed")
			}
			if _, err := fmt.Fprintln(p.stdout, formatPosition(response.GetLast())); err != nil {
				return fmt.Errorf("%w; the stream was sealed", &outputError{err})
			}
			return nil
		}),
	}
	c.addFlags(cmd)
	c.addTimeoutFlag(cmd, defaultTimeout, "request timeout")
	return cmd
}

func (c *connection) sealStream(ctx context.Context, stream backlog.StreamName) (response *fanfarev1.SealStreamResponse, err error) {
	err = c.call(ctx, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		response, err = fanfarev1.NewFanfareServiceClient(conn).SealStream(ctx, &fanfarev1.SealStreamRequest{Channel: stream.Channel, Scope: stream.Scope})
		return err
	})
	return response, err
}
