package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/term"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func (p *program) watchCommand() *cobra.Command {
	var server connection
	var asJSON bool
	cmd := &cobra.Command{
		Use:   "watch CHANNEL PREFIX",
		Short: "Print the newest frame of each stream under a scope prefix, and then changes",
		Long: `Print a "frame" line with the scope and newest payload of each stream whose scope
starts with PREFIX, and then a "frame" or "removed" line for each change. With
--json, these are objects, and a "status" object follows the first set and each
change of its field "live". The command reconnects automatically.`,
		Example: `  fanfare watch couriers acme/`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) != 2 {
				return usagef("expected CHANNEL and PREFIX, got %s (use '' for the whole channel)", pluralize(len(args), "argument"))
			}
			return usageErrorFromLimitError(backlog.Prefix{Channel: args[0], ScopePrefix: args[1]}.Validate(), nil)
		},
		RunE: withFailureExitCode(func(cmd *cobra.Command, args []string) error {
			// A watch retries forever, so start with a cheap call that reports a wrong address.
			err := server.call(cmd.Context(), func(ctx context.Context, conn *grpc.ClientConn) error {
				_, err := fanfarev1.NewFanfareServiceClient(conn).ConfirmWatch(ctx, &fanfarev1.ConfirmWatchRequest{})
				return err
			})
			if err != nil {
				return err
			}
			return p.follow(cmd.Context(), &server, func(ctx context.Context, client *clientlib.Client) error {
				return p.printWatch(ctx, client, clientlib.Prefix{Channel: args[0], ScopePrefix: args[1]}, asJSON)
			})
		}),
	}
	server.addFlags(cmd)
	server.addTimeoutFlag(cmd, defaultTimeout, "timeout for the first request")
	cmd.Flags().BoolVar(&asJSON, "json", false, "print one JSON object per change")
	return cmd
}

func (p *program) printWatch(ctx context.Context, client *clientlib.Client, prefix clientlib.Prefix, asJSON bool) error {
	first, live := true, false
	for update, err := range client.Watch(ctx, prefix) {
		if err != nil {
			return err
		}
		statusChanged := update.Live != live
		if err := p.writeOutput(func(out io.Writer) error {
			return printMapUpdate(out, p.display(p.stdout), update, asJSON, statusChanged)
		}); err != nil {
			return err
		}
		switch {
		case first && len(update.Entries) == 0 && strings.HasSuffix(prefix.ScopePrefix, "*"):
			fmt.Fprintln(p.stderr, `warning: "*" is not a wildcard; leave it out of the prefix`)
		case !statusChanged || asJSON:
		case update.Live:
			fmt.Fprintf(p.stderr, "watching %s\n", pluralize(len(update.Entries), "stream"))
		default:
			fmt.Fprintln(p.stderr, "interrupted; changes are delayed")
		}
		first, live = false, update.Live
	}
	return nil
}

func printMapUpdate(out io.Writer, d term.Display, update clientlib.MapUpdate, asJSON, statusChanged bool) (err error) {
	encoder := d.JSONEncoder(out)
	for _, scope := range slices.Sorted(slices.Values(slices.Concat(update.Changed, update.Removed))) {
		var writeErr error
		switch entry, exists := update.Entries[scope]; {
		case exists && asJSON:
			writeErr = encoder.Encode(struct {
				frameJSON
				Scope       string `json:"scope"`
				StreamEpoch uint64 `json:"stream_epoch,string"`
			}{newFrameJSON(entry.Frame), scope, entry.StreamEpoch})
		case exists:
			_, writeErr = fmt.Fprintf(out, "frame\t%s\t%s\n", d.Escape(scope), memberText(d, string(entry.Payload)))
		case asJSON:
			writeErr = encoder.Encode(map[string]string{"type": "removed", "scope": scope})
		default:
			_, writeErr = fmt.Fprintf(out, "removed\t%s\n", d.Escape(scope))
		}
		err = cmp.Or(err, writeErr)
	}
	if asJSON && statusChanged {
		err = cmp.Or(err, encoder.Encode(map[string]any{"type": "status", "live": update.Live}))
	}
	return err
}

// wildcardWarning returns the warning for a subscription that has found no frames, if its scope looks
// like a pattern.
func wildcardWarning(stream clientlib.Stream) string {
	prefix, isPattern := strings.CutSuffix(stream.Scope, "*")
	if !isPattern || backlog.IsReserved(stream.Channel) {
		return ""
	}
	channel := backlog.ShellQuote(stream.Channel)
	return fmt.Sprintf("warning: the scope %q has no frames, and \"*\" is not a wildcard; for a live map of each scope's newest frame, use: fanfare watch %s %s\n"+
		"for every frame of the channel, use: fanfare subscribe --feed %[2]s\n", stream.Scope, channel, backlog.ShellQuote(prefix))
}
