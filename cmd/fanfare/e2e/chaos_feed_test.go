//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"iter"
	"maps"
	"slices"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

// feedChannels have feeds. The other channels cover publishing without one.
var feedChannels = []string{"chat", "closing", "locked", "finite"}

func (c *chaosRun) enableFeeds() {
	require.NoError(c.t, c.db.Retry(c.ctx, "enable feeds", func(ctx context.Context, conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, "select fanfare.set_policy(c, feed_backlog => 1000000000) from unnest($1::text[]) c", feedChannels)
		return err
	}))
}

// sourceFrame identifies a frame within a channel.
type sourceFrame struct {
	scope    string
	position backlog.Position
}

// checkFeeds compares each feed with the frames and seals that the subscribers of its channel received.
func (c *chaosRun) checkFeeds(run servicetest.Run) {
	require.NoError(c.t, c.db.Retry(c.ctx, "wait for the last copies", func(ctx context.Context, conn *pgx.Conn) error {
		return conn.QueryRow(ctx, "select where not exists (select from fanfare.outbox)").Scan()
	}))
	for _, channel := range feedChannels {
		copies, sealed := c.readFeed(channel)
		require.NotEmpty(c.t, copies, channel)
		c.t.Logf("feed of %s: %d copies, %d seals", channel, len(copies), len(sealed))
		undelivered := maps.Clone(copies)
		maps.DeleteFunc(undelivered, func(f sourceFrame, _ servicetest.Content) bool {
			return slices.Contains(c.deleted[backlog.StreamName{Channel: channel, Scope: f.scope}], f.position.Sequence)
		})
		for _, s := range run.Subscribers {
			for _, e := range s.Events {
				frame := sourceFrame{s.Stream.Scope, e.Position}
				switch {
				case s.Stream.Channel != channel:
				case e.Kind == servicetest.EventFrame:
					require.True(c.t, copies[frame] == e.Content, "feed of %s: %v is missing or differs", channel, frame)
					delete(undelivered, frame)
				case e.Kind == servicetest.EventClosed && e.Sealed:
					require.True(c.t, sealed[frame.scope], "feed of %s: the seal of %q is missing", channel, frame.scope)
				}
			}
		}
		if !mayHaveGaps(backlog.StreamName{Channel: channel}) {
			assert.Empty(c.t, undelivered, "feed of %s has frames that its channel does not", channel)
		}
	}
}

// readFeed returns a feed's copies and sealed scopes. It checks that each scope's frames are
// numbered consecutively, and that each marker follows its scope's last frame.
func (c *chaosRun) readFeed(channel string) (copies map[sourceFrame]servicetest.Content, sealed map[string]bool) {
	copies, sealed = map[sourceFrame]servicetest.Content{}, map[string]bool{}
	heads := map[string]uint64{}
	for f := range c.readFrames(backlog.StreamName{Channel: backlog.FeedChannel, Scope: channel}) {
		scope := f.GetHeaders()[backlog.HeaderScope]
		position, err := backlog.ParsePosition(f.GetHeaders()[backlog.HeaderPosition])
		require.NoError(c.t, err)
		want := heads[scope]
		switch f.GetEventType() {
		case backlog.EventSourceSealed:
			sealed[scope] = true
		case backlog.EventSourceClosed:
			heads[scope] = 0
		default:
			want++
			heads[scope] = want
			maps.DeleteFunc(f.GetHeaders(), func(name, _ string) bool { return name == backlog.HeaderScope || name == backlog.HeaderPosition })
			copies[sourceFrame{scope, position}] = servicetest.ContentOfReceived(f)
		}
		require.Equal(c.t, want, position.Sequence, "feed of %s: scope %q is out of order at %v", channel, scope, f.GetPosition())
	}
	return copies, sealed
}

// readFrames iterates over a stream's backlog.
func (c *chaosRun) readFrames(s backlog.StreamName) iter.Seq[*fanfarev1.Frame] {
	return func(yield func(*fanfarev1.Frame) bool) {
		page := new(fanfarev1.ReadFramesResponse)
		for more := true; more; more = len(page.GetFrames()) > 0 {
			request := &fanfarev1.ReadFramesRequest{Channel: s.Channel, Scope: s.Scope, After: page.GetNext()}
			require.NoError(c.t, c.callWithRetry(fmt.Sprint("read ", s), 0, func(ctx context.Context, client fanfarev1.FanfareServiceClient) (err error) {
				page, err = client.ReadFrames(ctx, request)
				return err
			}))
			for _, f := range page.GetFrames() {
				if !yield(f) {
					return
				}
			}
		}
	}
}
