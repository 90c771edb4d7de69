package clientlib_test

import (
	"context"
	"io"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// falseEOFStream sends its first message, but reports io.EOF. grpc-go does that if the connection
// breaks before the headers are written, and it repeats the RPC on a new one.
type falseEOFStream struct {
	grpc.ClientStream
	// sending is closed when SendMsg begins, which then waits until resume is closed.
	sending, resume chan struct{}
}

func (s falseEOFStream) SendMsg(m any) error {
	close(s.sending)
	<-s.resume
	if err := s.ClientStream.SendMsg(m); err != nil {
		return err
	}
	return io.EOF
}

func TestClient_ContinuesAfterFalseEOF(t *testing.T) {
	t.Parallel()
	// Each case needs a second message. It calls resume when that message is due.
	for name, test := range map[string]func(t *testing.T, c, other *clientlib.Client, sending <-chan struct{}, resume func()){
		"group": func(t *testing.T, c, _ *clientlib.Client, sending <-chan struct{}, resume func()) {
			first := make(chan error, 1)
			go func() {
				_, err := c.Publish(clienttest.Context(t), frame("s", "1"))
				first <- err
			}()
			<-sending
			time.AfterFunc(5*time.Millisecond, resume) // lets the second call join the group
			_, err := c.Publish(clienttest.Context(t), frame("s", "2"))
			assert.NoError(t, err)
			assert.NoError(t, <-first)
		},
		"publisher": func(t *testing.T, c, other *clientlib.Client, sending <-chan struct{}, resume func()) {
			ctx := clienttest.Context(t)
			sub, p := subscribe(t, other, "s", clientlib.Oldest()), c.NewPublisher(ctx)
			_, err := p.Publish(ctx, frame("s", "1"))
			require.NoError(t, err)
			<-sending
			_, err = p.Publish(ctx, frame("s", "2"))
			resume()
			require.NoError(t, err)
			sub.expectFrames("1", "2")
		},
		"session": func(t *testing.T, c, other *clientlib.Client, sending <-chan struct{}, resume func()) {
			publish(t, other, "a", "1")
			publish(t, other, "b", "2")
			a := subscribe(t, c, "a", clientlib.Oldest())
			<-sending
			b := subscribe(t, c, "b", clientlib.Oldest())
			resume()
			a.expectFrames("1")
			b.expectFrames("2")
		},
		"worker": func(t *testing.T, c, other *clientlib.Client, _ <-chan struct{}, resume func()) {
			resume() // the second task needs a second credit
			ctx, stop := context.WithCancel(clienttest.Context(t))
			defer stop()
			for range 2 {
				_, err := other.Enqueue(ctx, "c", "g", nil, clientlib.EnqueueOptions{})
				require.NoError(t, err)
			}
			var handled atomic.Int64
			err := c.Work(ctx, "c", "g", func(context.Context, *clientlib.Task) error {
				if handled.Add(1) == 2 {
					stop()
				}
				return nil
			}, clientlib.WorkOptions{Concurrency: 1})
			require.EqualValues(t, 2, handled.Load(), "Work returned %v", err)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newFixture(t)
			sending, resume := make(chan struct{}), make(chan struct{})
			var used atomic.Bool
			conn := clienttest.Connect(t, []string{f.replica.Addr}, grpc.WithStreamInterceptor(
				func(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
					stream, err := open(ctx, desc, cc, method, options...)
					if err != nil || used.Swap(true) {
						return stream, err
					}
					return falseEOFStream{stream, sending, resume}, nil
				}))
			// The timeouts are too long to end a stalled RPC.
			c := clienttest.FromConn(t, conn, clientlib.WithGroups(), clientlib.WithSession(), clientlib.WithAttemptTimeout(time.Hour), clientlib.WithIdleTimeout(time.Hour))
			_, err := c.PublishBatch(clienttest.Context(t), []clientlib.FrameInput{frame("connect", "")}) // only a connected client forms groups
			require.NoError(t, err)
			test(t, c, f.directClient, sending, func() { close(resume) })
		})
	}
}
