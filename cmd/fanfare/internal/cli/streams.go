package cli

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/term"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// streamsPageSize is the largest page that ListStreams allows.
const streamsPageSize = 1000

func (p *program) streamsCommand() *cobra.Command {
	var c connection
	var channel string
	var asJSON bool
	cmd := &cobra.Command{
		Use:   "streams",
		Short: "List streams",
		Long: `List streams, sorted by channel and scope in byte order. The HEAD column is the
stream's newest position, and OLDEST is the oldest sequence number that can be
replayed. A closed stream's HEAD comes after the close and has sequence 0. The
table truncates long names; --json prints them in full.

The list has only the streams that your token may subscribe to. The admin
permission alone lists none; use "fanfare token --subscribe '*'".`,
		Example: `  fanfare streams
  fanfare streams --channel chat/messages
  fanfare streams --json | jq -r 'select(.closed) | .scope'`,
		Args: requireNoArgs,
		RunE: withFailureExitCode(func(cmd *cobra.Command, _ []string) error {
			if channel != "" {
				if err := usageErrorFromLimitError(backlog.StreamName{Channel: channel}.Validate(), map[string]string{"channel": "channel"}); err != nil {
					return err
				}
			}
			out := bufio.NewWriter(p.stdout)
			err := c.listStreams(cmd.Context(), channel, newStreamPagePrinter(out, p.display(p.stdout), asJSON))
			if flushErr := flush(out); err == nil {
				err = flushErr
			}
			return err
		}),
	}
	c.addFlags(cmd)
	c.addTimeoutFlag(cmd, defaultTimeout, "timeout for each page of results")
	cmd.Flags().StringVar(&channel, "channel", "", "list only the streams of this channel")
	cmd.Flags().BoolVar(&asJSON, "json", false, "print one JSON object per stream")
	return cmd
}

// listStreams calls printPage with each page of streams.
func (c *connection) listStreams(ctx context.Context, channel string, printPage func([]*fanfarev1.Stream) error) error {
	request := &fanfarev1.ListStreamsRequest{Channel: channel, PageSize: streamsPageSize}
	for {
		var page *fanfarev1.ListStreamsResponse
		err := c.call(ctx, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
			page, err = fanfarev1.NewFanfareServiceClient(conn).ListStreams(ctx, request)
			return err
		})
		if err != nil {
			return err
		}
		if err := printPage(page.GetStreams()); err != nil {
			return &outputError{err}
		}
		request.PageToken = page.GetNextPageToken()
		if request.PageToken == "" {
			return nil
		}
	}
}

// newStreamPagePrinter returns a function that prints one page as JSON lines or table rows.
func newStreamPagePrinter(out io.Writer, d term.Display, asJSON bool) func([]*fanfarev1.Stream) error {
	if asJSON {
		encoder := d.JSONEncoder(out)
		return func(page []*fanfarev1.Stream) error {
			for _, stream := range page {
				if err := encoder.Encode(newStreamJSON(stream)); err != nil {
					return err
				}
			}
			return nil
		}
	}
	t := term.NewTable(out, d, term.Column{Title: "CHANNEL"}, term.Column{Title: "SCOPE"}, term.Column{Title: "HEAD"}, term.Column{Title: "OLDEST", Numeric: true},
		term.Column{Title: "STATE"}, term.Column{Title: "SUBSCRIBERS", Numeric: true}, term.Column{Title: "UPDATED"})
	return func(page []*fanfarev1.Stream) error {
		for _, s := range page {
			t.Row(streamCells(s, d)...)
		}
		// Flush after each page, so that the table never buffers the whole list. Column
		// widths may therefore differ between pages.
		return t.Flush()
	}
}

func streamCells(s *fanfarev1.Stream, d term.Display) []term.Cell {
	state := term.Cell{Text: "open"}
	if s.GetClosed() {
		state = term.Cell{Text: "closed", Style: term.Dim}
	} else if s.GetSealed() {
		state.Text = "sealed"
	}
	subscribers := term.Cell{Text: fmt.Sprint(s.GetSubscribers())}
	if s.GetSubscribers() > 0 {
		subscribers.Style = term.Success
	}
	return []term.Cell{
		{Text: truncate(d.Escape(s.GetChannel()))},
		{Text: truncate(d.Escape(s.GetScope()))},
		{Text: formatPosition(s.GetHead())},
		{Text: fmt.Sprint(s.GetOldest())},
		state,
		subscribers,
		{Text: s.GetUpdated().AsTime().Format(time.RFC3339), Style: term.Dim},
	}
}

// maxColumnRunes is the length at which table cells are truncated, so that a long name
// cannot push the other columns off the screen.
const maxColumnRunes = 40

func truncate(name string) string {
	if utf8.RuneCountInString(name) <= maxColumnRunes {
		return name
	}
	return string([]rune(name)[:maxColumnRunes-1]) + "…"
}

// streamJSON is one line of the output of "fanfare streams --json".
type streamJSON struct {
	Channel     string    `json:"channel"`
	Scope       string    `json:"scope"`
	Head        string    `json:"head"`
	Oldest      uint64    `json:"oldest"`
	Closed      bool      `json:"closed"`
	Sealed      bool      `json:"sealed"`
	Subscribers uint32    `json:"subscribers"`
	Created     time.Time `json:"created"`
	Updated     time.Time `json:"updated"`
}

func newStreamJSON(s *fanfarev1.Stream) streamJSON {
	return streamJSON{
		Channel:     s.GetChannel(),
		Scope:       s.GetScope(),
		Head:        formatPosition(s.GetHead()),
		Oldest:      s.GetOldest(),
		Closed:      s.GetClosed(),
		Sealed:      s.GetSealed(),
		Subscribers: s.GetSubscribers(),
		Created:     s.GetCreated().AsTime(),
		Updated:     s.GetUpdated().AsTime(),
	}
}
