//go:build e2e

package stubs

import (
	"errors"
	"io"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// interceptedCall is a call through a gRPC proxy that forwards messages only when the test says
// so. A call that the test leaves alone looks like a call to a frozen replica behind a proxy.
type interceptedCall[Request, Response any] struct {
	t      *testing.T
	client grpc.ServerStream
	server grpc.ClientStream
	status chan error
}

// interceptCalls starts a proxy to r. The function accept waits for the next call.
func interceptCalls[Request, Response any](t *testing.T, r *servicetest.Replica) (address string, accept func() interceptedCall[Request, Response]) {
	calls := make(chan interceptedCall[Request, Response], 1000)
	proxy := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, client grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(client)
		server, err := r.Conn.NewStream(client.Context(), &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
		if err != nil {
			return err
		}
		call := interceptedCall[Request, Response]{t, client, server, make(chan error, 1)}
		calls <- call
		select {
		case err := <-call.status:
			return err
		case <-client.Context().Done():
			return client.Context().Err()
		case <-time.After(testenv.Timeout):
			return errors.New("the test timed out")
		}
	}))
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	go func() { _ = proxy.Serve(listener) }()
	t.Cleanup(proxy.Stop)
	return listener.Addr().String(), func() interceptedCall[Request, Response] {
		t.Helper()
		// Give up before the proxy's own timeout makes the program reconnect.
		require.Eventually(t, func() bool { return len(calls) > 0 }, testenv.Timeout/2, 5*time.Millisecond, "no new call")
		return <-calls
	}
}

// request reads the program's next request, without forwarding it.
func (c interceptedCall[Request, Response]) request() *Request {
	c.t.Helper()
	request := new(Request)
	require.NoError(c.t, c.client.RecvMsg(request))
	return request
}

// response reads the server's next response, without forwarding it.
func (c interceptedCall[Request, Response]) response() *Response {
	c.t.Helper()
	response := new(Response)
	require.NoError(c.t, c.server.RecvMsg(response))
	return response
}

// submit sends a request to the server, and reads the next response.
func (c interceptedCall[Request, Response]) submit(request *Request) *Response {
	c.t.Helper()
	require.NoError(c.t, c.server.SendMsg(request))
	return c.response()
}

// reply sends a response to the program.
func (c interceptedCall[Request, Response]) reply(response *Response) {
	c.t.Helper()
	require.NoError(c.t, c.client.SendMsg(response))
}

// end ends the call with a status, or with OK if err is nil.
func (c interceptedCall[Request, Response]) end(err error) { c.status <- err }

// forwardAll forwards all further messages in the background.
func (c interceptedCall[Request, Response]) forwardAll() {
	go func() {
		_ = copyMessages[Request](c.server.SendMsg, c.client.RecvMsg)
		_ = c.server.CloseSend()
	}()
	go func() { c.end(copyMessages[Response](c.client.SendMsg, c.server.RecvMsg)) }()
}

func copyMessages[Message any](send, receive func(any) error) (err error) {
	for err == nil {
		message := new(Message)
		if err = receive(message); err == nil {
			err = send(message)
		}
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}
