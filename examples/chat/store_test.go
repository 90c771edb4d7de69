package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) {
	code := pgtest.Run(m)
	if err := goleak.Find(); err != nil && code == 0 {
		fmt.Fprintln(os.Stderr, err)
		code = 1
	}
	os.Exit(code)
}

// newChat starts a replica, creates the chat's schema and connects as the chat_app role.
// Tests must not call it in parallel, because the role is shared by all databases.
func newChat(t *testing.T) (*pgxpool.Pool, *servicetest.Replica) {
	t.Helper()
	database := pgtest.NewDatabase(t)
	replica := servicetest.Start(t, database)
	// Simulate several application servers starting at once.
	var group errgroup.Group
	for range 3 {
		group.Go(func() error { return createSchema(t.Context(), database) })
	}
	require.NoError(t, group.Wait())
	pool, err := connect(t.Context(), database)
	require.NoError(t, err)
	t.Cleanup(pool.Close)
	return pool, replica
}

func newClient(t *testing.T, replica *servicetest.Replica) *clientlib.Client {
	t.Helper()
	client := clientlib.New(replica.Conn)
	t.Cleanup(func() { client.Close() })
	return client
}

func newMessage(author, body string) message {
	return message{Key: newKey(), Author: author, Body: body, Sent: time.Now().UTC().Truncate(time.Millisecond), Server: "chat-1"}
}

func newKey() string {
	var b [16]byte
	rand.Read(b[:])
	return fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:])
}

func testContext(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	t.Cleanup(cancel)
	return ctx
}

// Under concurrent writes, each message must appear exactly once, either in the history or
// in a subscription that starts after the history. The test fails if postMessage assigns
// message IDs before it locks the stream, or if loadHistory reads the position and the
// messages in separate queries.
func TestLoadHistory_SubscriptionContinuesWithoutGapOrDuplicate(t *testing.T) {
	pool, replica := newChat(t)
	client, ctx := newClient(t, replica), testContext(t)
	const writers, perWriter = 4, 15
	var readerGroup, writerGroup errgroup.Group
	startReader := func() error {
		history, err := loadHistory(ctx, pool, "lobby")
		if err == nil {
			readerGroup.Go(func() error { return checkContiguous(ctx, client, history, writers*perWriter) })
		}
		return err
	}
	require.NoError(t, startReader()) // the first reader starts while the room is empty
	for w := range writers {
		writerGroup.Go(func() error {
			for n := range perWriter {
				_, err := postMessage(ctx, pool, "lobby", newMessage("Ann", fmt.Sprintf("%d/%d", w, n)))
				// Start another reader after every fifth message, at a different offset in
				// each writer.
				if err == nil && n%5 == w {
					err = startReader()
				}
				if err != nil {
					return err
				}
			}
			return nil
		})
	}
	require.NoError(t, errors.Join(writerGroup.Wait(), readerGroup.Wait()))
}

// checkContiguous subscribes after the last message in history, as a browser does, and
// checks that the sequence numbers from history, followed by those from the subscription,
// are contiguous up to lastSequence.
func checkContiguous(ctx context.Context, client *clientlib.Client, history []storedMessage, lastSequence uint64) error {
	var seen []uint64
	for _, m := range history {
		seen = append(seen, m.Sequence)
	}
	start := clientlib.Oldest()
	if len(history) > 0 {
		p, err := clientlib.ParsePosition(history[len(history)-1].Position())
		if err != nil {
			return err
		}
		start = clientlib.After(p)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	for event, err := range client.Subscribe(ctx, clientlib.Stream{Channel: channel, Scope: "lobby"}, start).All(ctx) {
		if err != nil {
			return err
		}
		switch e := event.(type) {
		case *clientlib.Gap:
			return fmt.Errorf("unexpected gap: %v", e.Reason)
		case *clientlib.Frame:
			seen = append(seen, e.Position.Sequence)
		}
		if n := len(seen); n > 0 && seen[n-1] >= lastSequence {
			break
		}
	}
	// loadHistory returns only the newest messages, so the first sequence may be above 1.
	for i, sequence := range seen {
		if sequence != seen[0]+uint64(i) {
			return fmt.Errorf("sequences not contiguous (%d from history): %v", len(history), seen)
		}
	}
	return nil
}

func TestPostMessage_IsIdempotent(t *testing.T) {
	pool, replica := newChat(t)
	client, ctx := newClient(t, replica), testContext(t)
	m := newMessage("Ann", "once")
	var mu sync.Mutex
	var positions []string
	var group errgroup.Group
	for i := range 5 {
		group.Go(func() error {
			retry := m
			retry.Server, retry.Sent = fmt.Sprintf("chat-%d", i), m.Sent.Add(time.Duration(i)*time.Second)
			stored, err := postMessage(ctx, pool, "lobby", retry)
			mu.Lock()
			defer mu.Unlock()
			positions = append(positions, stored.Position())
			return err
		})
	}
	require.NoError(t, group.Wait())
	require.Len(t, slices.Compact(positions), 1)
	marker, err := postMessage(ctx, pool, "lobby", newMessage("Ann", "marker"))
	require.NoError(t, err)
	require.EqualValues(t, 2, marker.Sequence)
	history, err := loadHistory(ctx, pool, "lobby")
	require.NoError(t, err)
	require.Len(t, history, 2)
	require.NoError(t, checkContiguous(ctx, client, nil, 2))
	conflictingMessage := newMessage("Ann", "something else")
	conflictingMessage.Key = m.Key
	_, err = postMessage(ctx, pool, "lobby", conflictingMessage)
	require.ErrorIs(t, err, errKeyReused)
}

func TestStore_UnknownRoomCreatesNoStream(t *testing.T) {
	pool, replica := newChat(t)
	ctx := testContext(t)
	_, err := postMessage(ctx, pool, "missing", newMessage("Ann", "hello"))
	require.ErrorIs(t, err, errRoomNotFound)
	_, err = replica.Client.GetStream(ctx, &fanfarev1.GetStreamRequest{Channel: channel, Scope: "missing"})
	require.Equal(t, codes.NotFound, status.Code(err))
}

func TestAppRole_HasMinimalPrivileges(t *testing.T) {
	pool, _ := newChat(t)
	for _, statement := range []string{
		"select from fanfare.channel_frames", "select fanfare.close_stream('chat/messages', 'lobby')",
		"update chat.messages set body = ''", "delete from chat.messages", "delete from chat.rooms",
	} {
		_, err := pool.Exec(t.Context(), statement)
		require.Equal(t, "42501", sqlState(err), statement) // insufficient_privilege
	}
}

func TestListRooms_ReturnsLatestPositions(t *testing.T) {
	pool, _ := newChat(t)
	ctx := testContext(t)
	var last storedMessage
	for range 3 {
		var err error
		last, err = postMessage(ctx, pool, "garden", newMessage("Ann", "hello"))
		require.NoError(t, err)
	}
	rooms, err := listRooms(ctx, pool)
	require.NoError(t, err)
	want := []room{{"engine-room", "Engine room", "", 0}, {"garden", "Garden", last.Position(), 3}, {"kitchen", "Kitchen", "", 0}, {"lobby", "Lobby", "", 0}}
	require.Equal(t, want, rooms)
}

func TestCreateSchema_RequiresFanfareSchema(t *testing.T) {
	err := createSchema(t.Context(), pgtest.NewDatabase(t))
	require.ErrorContains(t, err, "fanfare serve")
}
