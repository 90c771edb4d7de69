package grpcsend

import (
	"context"
	"slices"

	"google.golang.org/grpc"
)

type decodeKey struct{}

// DeferReads returns a registrar whose unary methods run their interceptors before the
// request is read. grpc-go would otherwise buffer and decode requests before authentication.
// The request is an empty message until the [ReadRequest] interceptor has run.
func DeferReads(registrar grpc.ServiceRegistrar) grpc.ServiceRegistrar {
	return deferringRegistrar{registrar}
}

type deferringRegistrar struct{ grpc.ServiceRegistrar }

func (r deferringRegistrar) RegisterService(desc *grpc.ServiceDesc, impl any) {
	wrappedDesc := *desc
	wrappedDesc.Methods = slices.Clone(desc.Methods)
	for i, method := range desc.Methods {
		wrappedDesc.Methods[i].Handler = func(srv any, ctx context.Context, decode func(any) error, chain grpc.UnaryServerInterceptor) (any, error) {
			if _, err := FromContext(ctx); err != nil {
				return nil, err // the server was built without ServerOptions, so nothing would read the request
			}
			// Give the generated handler a no-op decoder, and pass the real decoder to
			// ReadRequest in the context.
			return method.Handler(srv, context.WithValue(ctx, decodeKey{}, withFieldCheck(decode)), func(any) error { return nil }, chain)
		}
	}
	r.ServiceRegistrar.RegisterService(&wrappedDesc, impl)
}

// ReadRequest returns the interceptor that reads the request of a method registered through
// [DeferReads]. For any other method, grpc-go has already read the request, so
// ReadRequest does not decode it again.
//
// The interceptor calls wait just before it reads, after any waiting of its own. While wait
// blocks, HTTP/2 flow control stops the client from sending most of a large request.
func ReadRequest(wait func(ctx context.Context, method string) error) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (_ any, err error) {
		decode, ok := ctx.Value(decodeKey{}).(func(any) error)
		if !ok {
			decode = func(any) error { return nil }
		}
		if c := callFromContext(ctx); c != nil {
			err = c.receive(ctx, req, func() error { return wait(ctx, info.FullMethod) }, decode)
		} else if err = wait(ctx, info.FullMethod); err == nil {
			err = decode(req)
		}
		if err != nil {
			return nil, err
		}
		return handler(ctx, req)
	}
}
