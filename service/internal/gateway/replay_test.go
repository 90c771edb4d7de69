package gateway

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"net/http"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/sqlitebacklog"
	"github.com/fanfare-io/fanfare/clientlib"
)

// countingStore counts the frames that loads and page reads return.
type countingStore struct {
	*sqlitebacklog.Store
	fetchedFrames atomic.Int64
}

func (s *countingStore) Load(ctx context.Context, origin uint64, requests []backlog.LoadRequest) (backlog.LoadResult, error) {
	result, err := s.Store.Load(ctx, origin, requests)
	for _, loaded := range result.Streams {
		s.fetchedFrames.Add(int64(len(loaded.Frames)))
	}
	return result, err
}

func (s *countingStore) ReadPage(ctx context.Context, origin uint64, request backlog.PageRequest) (backlog.Page, error) {
	page, err := s.Store.ReadPage(ctx, origin, request)
	s.fetchedFrames.Add(int64(len(page.Frames)))
	return page, err
}

// newBacklogDB returns the path of a database in which channel "c", scope "s" has a backlog of
// n frames.
func newBacklogDB(t *testing.T, n int, payload []byte) string {
	t.Helper()
	path, stream := filepath.Join(t.TempDir(), "fanfare.db"), backlog.StreamName{Channel: "c", Scope: "s"}
	f := newFixtureWithDB(t, path, Config{})
	require.NoError(t, f.store.SetPolicy(t.Context(), backlog.Policy{Channel: stream.Channel, Backlog: new(uint64(n))}))
	const maxQueuedFrames = 1000
	var queued sync.WaitGroup
	for i := range n {
		queued.Add(1)
		f.store.Submit(t.Context(), backlog.Publication{Stream: stream, Payload: payload}, func(_ backlog.Outcome, err error) {
			assert.NoError(t, err)
			queued.Done()
		})
		if (i+1)%maxQueuedFrames == 0 {
			queued.Wait()
		}
	}
	queued.Wait()
	require.NoError(t, f.drain())
	f.stop()
	return path
}

// replayBacklog reads the frames of newBacklogDB over SSE, as fast as possible.
func replayBacklog(t *testing.T, url string, n int, payload []byte) {
	t.Helper()
	r := roundTrip(t, http1Client, url+"/v1/events?channel=c&scope=s&from=oldest", "")
	require.Equal(t, http.StatusOK, r.StatusCode)
	lines := bufio.NewScanner(r.Body)
	lines.Buffer(nil, len(payload)+bufio.MaxScanTokenSize)
	for received := 0; received < n; {
		if !lines.Scan() {
			t.Fatalf("the response ended after %d frames: %v", received, lines.Err())
		}
		if bytes.HasSuffix(lines.Bytes(), payload) {
			received++
		}
	}
	require.NoError(t, r.Body.Close())
}

// SSE replays a backlog through a series of short subscriptions. The hub must not read the
// same frames again for each of them. The fake clock keeps the hub's pages from expiring on a
// busy machine.
func TestEvents_ReplayFetchesFramesAtMostTwice(t *testing.T) {
	t.Parallel()
	const backlogBytes = 10_000_000
	for _, frameBytes := range []int{200, 10_000, 100_000, 1_000_000} {
		frames, payload := backlogBytes/frameBytes, bytes.Repeat([]byte("x"), frameBytes)
		path := newBacklogDB(t, frames, payload)
		for _, through := range []string{"replica", "edge"} {
			t.Run(fmt.Sprint(frameBytes, "/", through), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					f := newFixtureOn(t, listenInMemory(t), path, Config{})
					url := f.url
					if through == "edge" {
						url = f.startEdgeOn(t, listenInMemory(t), Config{})
					}
					replayBacklog(t, url, frames, payload)

					fetched := int(f.store.fetchedFrames.Load())
					t.Logf("fetched %d frames to replay %d", fetched, frames)
					require.GreaterOrEqual(t, fetched, frames)
					require.LessOrEqual(t, fetched, 2*frames)
				})
			})
		}
	}
}

func TestSubscribe_FetchesOnlyMissedFrames(t *testing.T) {
	t.Parallel()
	const frames = 400
	path := newBacklogDB(t, frames, []byte("x"))
	for _, through := range []string{"gRPC", "replica", "edge"} {
		for _, missed := range []uint64{0, 5} {
			t.Run(fmt.Sprint(through, "/", missed), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					f := newFixtureOn(t, listenInMemory(t), path, Config{})
					client, stream := clientlib.New(f.conn), clientlib.Stream{Channel: "c", Scope: "s"}
					defer client.Close()
					state, err := client.GetStream(t.Context(), stream)
					require.NoError(t, err)
					after := clientlib.Position{Epoch: state.Head.Epoch, Sequence: frames - missed}
					switch target := "/v1/events/c/s?after=" + after.String(); through {
					case "gRPC":
						client.Subscribe(t.Context(), stream, clientlib.After(after))
					case "replica":
						roundTrip(t, http1Client, f.url+target, "")
					case "edge":
						roundTrip(t, http1Client, f.startEdgeOn(t, listenInMemory(t), Config{})+target, "")
					}
					time.Sleep(time.Second)
					require.EqualValues(t, missed, f.store.fetchedFrames.Load())
				})
			})
		}
	}
}
