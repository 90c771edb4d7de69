package cli

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func (p *program) closeCommand() *cobra.Command {
	var c connection
	cmd := &cobra.Command{
		Use:   "close CHANNEL SCOPE",
		Short: "Close a stream and end its subscriptions",
		Long: `Close a stream and print its last position. Current subscribers receive every
frame up to that position, and then their subscriptions end. Publishing again
reopens the stream, and its sequence numbers restart at 1.

The stored frames are discarded after a 30-second grace period. During that
period, a subscriber can still read them by resuming from a position. To end a
stream and keep its frames, use "fanfare seal".

Closing a stream that is already closed or does not exist is not an error.`,
		Example: `  fanfare close orders 4711`,
		Args:    validateStreamArgs,
		RunE: withFailureExitCode(func(cmd *cobra.Command, args []string) error {
			stream := streamFromArgs(args)
			err := c.call(cmd.Context(), func(ctx context.Context, conn *grpc.ClientConn) error {
				response, err := fanfarev1.NewFanfareServiceClient(conn).CloseStream(ctx, &fanfarev1.CloseStreamRequest{Channel: stream.Channel, Scope: stream.Scope})
				if err != nil {
					return err
				}
				if response.GetAlreadyClosed() {
					fmt.Fprintln(p.stderr, "stream is already closed or does not exist")
				}
				if _, err := fmt.Fprintln(p.stdout, formatPosition(response.GetLast())); err != nil {
					return fmt.Errorf("%w; the stream was closed", &outputError{err})
				}
				return nil
			})
			return withRetryAdvice(err, "the stream may have been closed; it is safe to retry")
		}),
	}
	c.addFlags(cmd)
	c.addTimeoutFlag(cmd, defaultTimeout, "request timeout")
	return cmd
}
