package clientlib

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"
)

// halfClosingConn makes sure that an RPC ends once Send has returned io.EOF, so that its sender can
// stop and leave the rest to Recv.
//
// If the connection breaks before the RPC's headers are written, grpc-go can return io.EOF from Send
// and still repeat the RPC on a new connection (https://github.com/grpc/grpc-go/issues/4691). That
// RPC would stay open without a sender. After a half-close, the server answers the requests that it
// has and ends it. Canceling instead would discard the responses and the status of any RPC.
type halfClosingConn struct{ grpc.ClientConnInterface }

func (c halfClosingConn) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption) (grpc.ClientStream, error) {
	stream, err := c.ClientConnInterface.NewStream(ctx, desc, method, options...)
	if err != nil {
		return nil, err
	}
	return halfClosingStream{stream}, nil
}

type halfClosingStream struct{ grpc.ClientStream }

func (s halfClosingStream) SendMsg(m any) error {
	err := s.ClientStream.SendMsg(m)
	if errors.Is(err, io.EOF) {
		_ = s.CloseSend() // Recv reports any failure
	}
	return err
}
