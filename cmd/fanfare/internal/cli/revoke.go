package cli

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/backlog/subscriptionlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func (p *program) revokeCommand() *cobra.Command {
	var c connection
	cmd := &cobra.Command{
		Use:   "revoke SUBJECT",
		Short: "Expire a user's tokens and end their connections",
		Long: `Revoke the tokens that have been issued so far with SUBJECT as their "sub" claim.
Every server and edge ends their connections and rejects them as expired. Tokens
that are issued more than three seconds later work.

Tokens without an "iat" claim, even new ones, are refused until the time that the
command prints, by default for 48 hours. The command requires the admin permission.`,
		Example: `  fanfare revoke alice`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) != 1 {
				return usagef("expected one argument, SUBJECT; got %d", len(args))
			}
			return nil
		},
		RunE: withFailureExitCode(func(cmd *cobra.Command, args []string) error {
			// Refusing would let a user escape revocation by choosing such a name.
			if subscriptionlog.IsCredential(args[0]) {
				p.warn(cmd, `warning: SUBJECT looks like a token or a signed URL, which this does not revoke; pass its "sub" claim or subject parameter`)
			}
			var response *fanfarev1.RevokeResponse
			err := c.call(cmd.Context(), func(ctx context.Context, conn *grpc.ClientConn) (err error) {
				response, err = fanfarev1.NewFanfareServiceClient(conn).Revoke(ctx, &fanfarev1.RevokeRequest{Subject: args[0]})
				return err
			})
			if err != nil {
				return withRetryAdvice(err, "the subject may have been revoked; it is safe to retry")
			}
			if _, err := fmt.Fprintln(p.stdout, response.GetUntil().AsTime().Format(time.RFC3339)); err != nil {
				return fmt.Errorf("%w; the subject was revoked", &outputError{err})
			}
			return nil
		}),
	}
	c.addFlags(cmd)
	c.addTimeoutFlag(cmd, defaultTimeout, "request timeout")
	return cmd
}
