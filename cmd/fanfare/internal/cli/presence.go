package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/term"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// joinOptions are the flags that make a command a member of its stream.
type joinOptions struct {
	enabled bool
	member  clientlib.Member
}

// joinFlags maps the fields of SubscribeRequest.join to their flags.
var joinFlags = map[string]string{"join.name": "--member", "join.info": "--info"}

func (o *joinOptions) addFlags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.BoolVar(&o.enabled, "join", false, "be a member of the stream until the command exits")
	f.StringVar(&o.member.Name, "member", "", "join as `NAME` if the server has no authentication (implies --join)")
	f.StringVar(&o.member.Info, "info", "", "join with `TEXT` as the member's info, up to 1,024 bytes (implies --join)")
	markCommandLineOnly(cmd, "join", "member", "info")
}

func (o *joinOptions) subscribeOptions() []clientlib.SubscribeOption {
	if *o == (joinOptions{}) {
		return nil
	}
	return []clientlib.SubscribeOption{clientlib.WithJoin(o.member)}
}

// presenceOptions are the flags of fanfare presence.
type presenceOptions struct {
	connection
	join        joinOptions
	watch, json bool
}

func (p *program) presenceCommand() *cobra.Command {
	var o presenceOptions
	cmd := &cobra.Command{
		Use:   "presence CHANNEL [SCOPE]",
		Short: "List or watch the members of a stream",
		Long: `List the members of a stream, sorted by name in byte order. A member is a user
with a subscription that has joined the stream. SCOPE is empty by default. With
--json, each member is an object with the fields name and info.

With --watch, the command prints a "joined" line for each current member, and then
a "joined", "updated" or "left" line for each change. With --json, it prints one
object per change, with the fields joined, updated, left, count and members. It
reconnects automatically, and exits on Ctrl-C or when the output pipe is closed.`,
		Example: `  fanfare presence chat/messages lobby
  fanfare presence chat/messages lobby --watch
  fanfare presence chat/messages lobby --watch --member ann --info away`,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 1 {
				args = []string{args[0], ""}
			}
			return validateStreamArgs(cmd, args)
		},
		RunE: withFailureExitCode(func(cmd *cobra.Command, args []string) error {
			if o.join.subscribeOptions() != nil && !o.watch {
				return usagef("--join, --member and --info require --watch")
			}
			stream := streamFromArgs(append(args, ""))
			// A watch retries forever, so it too starts with this call, which reports a wrong address.
			members, err := o.getPresence(cmd.Context(), stream)
			if err != nil {
				return err
			}
			if o.watch {
				return p.watchPresence(cmd.Context(), &o, clientlib.Stream(stream))
			}
			return p.writeOutput(func(out io.Writer) error { return printMembers(out, p.display(p.stdout), members, o.json) })
		}),
	}
	o.addFlags(cmd)
	o.addTimeoutFlag(cmd, defaultTimeout, "timeout for the first request")
	o.join.addFlags(cmd)
	cmd.Flags().BoolVar(&o.watch, "watch", false, "keep running and print each change")
	cmd.Flags().BoolVar(&o.json, "json", false, "print one JSON object per member, or per change with --watch")
	return cmd
}

func (c *connection) getPresence(ctx context.Context, stream backlog.StreamName) (members []*fanfarev1.Member, err error) {
	err = c.call(ctx, func(ctx context.Context, conn *grpc.ClientConn) error {
		response, err := fanfarev1.NewFanfareServiceClient(conn).GetPresence(ctx, &fanfarev1.GetPresenceRequest{Channel: stream.Channel, Scope: stream.Scope})
		members = response.GetMembers()
		return err
	})
	return members, err
}

func printMembers(out io.Writer, d term.Display, members []*fanfarev1.Member, asJSON bool) error {
	if asJSON {
		encoder := d.JSONEncoder(out)
		for _, m := range members {
			if err := encoder.Encode(clientlib.Member{Name: m.GetName(), Info: m.GetInfo()}); err != nil {
				return err
			}
		}
		return nil
	}
	t := term.NewTable(out, d, term.Column{Title: "NAME"}, term.Column{Title: "INFO"})
	for _, m := range members {
		t.Row(term.Cell{Text: memberText(d, m.GetName())}, term.Cell{Text: memberText(d, m.GetInfo())})
	}
	return t.Flush()
}

// whitespaceEscaper keeps a member from forging lines or columns of the output.
var whitespaceEscaper = strings.NewReplacer("\n", `\n`, "\r", `\r`, "\t", `\t`)

func memberText(d term.Display, text string) string { return d.Escape(whitespaceEscaper.Replace(text)) }

func (p *program) watchPresence(ctx context.Context, o *presenceOptions, stream clientlib.Stream) error {
	return p.follow(ctx, &o.connection, func(ctx context.Context, client *clientlib.Client) error {
		for update, err := range client.WatchPresence(ctx, stream, o.join.subscribeOptions()...) {
			if err == nil {
				err = p.writeOutput(func(out io.Writer) error { return printPresenceUpdate(out, p.display(p.stdout), update, o.json) })
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// follow runs a loop that prints updates, until it fails, ctx ends or the output pipe is closed.
func (p *program) follow(ctx context.Context, c *connection, loop func(context.Context, *clientlib.Client) error) error {
	conn, err := c.dialWithoutToken() // clientlib sends and renews the token
	if err != nil {
		return err
	}
	defer conn.Close()
	logger := slog.New(slog.NewTextHandler(p.stderr, &slog.HandlerOptions{Level: slog.LevelWarn}))
	client := clientlib.New(conn, clientlib.WithTokenSource(c.token.source()), clientlib.WithLogger(logger))
	defer client.Close()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer term.WatchPipe(p.stdout, cancel)()

	// A write to a full pipe cannot be canceled, so it must not block this goroutine.
	result := make(chan error, 1)
	go func() { result <- loop(ctx, client) }()
	select {
	case err = <-result:
	case <-ctx.Done():
	}
	if errors.Is(err, syscall.EPIPE) || ctx.Err() != nil {
		return nil
	}
	return c.explainError(ctx, err)
}

func printPresenceUpdate(out io.Writer, d term.Display, update clientlib.PresenceUpdate, asJSON bool) (err error) {
	if asJSON {
		return d.JSONEncoder(out).Encode(update)
	}
	printLine := func(action string, m clientlib.Member) {
		_, writeErr := fmt.Fprintf(out, "%s\t%s\t%s\n", action, memberText(d, m.Name), memberText(d, m.Info))
		err = cmp.Or(err, writeErr)
	}
	for _, m := range update.Joined {
		printLine("joined", m)
	}
	for _, m := range update.Updated {
		printLine("updated", m)
	}
	for _, name := range update.Left {
		printLine("left", clientlib.Member{Name: name})
	}
	return err
}
