package clientlib

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// Revoke expires the tokens that have been issued so far with the given "sub" claim (1 to 8,192
// bytes of UTF-8), and ends their connections on every server and edge. It returns the time until
// which the subject's tokens without the claim "iat" are refused, even new ones.
//
// Revoke requires the admin permission. It retries transient errors until ctx is done.
func (c *Client) Revoke(ctx context.Context, subject string) (until time.Time, err error) {
	if e := validateStrings("", stringField{"subject", subject}); e != nil {
		return time.Time{}, e
	}
	response, err := callUnary(ctx, c, idempotentCall, c.stub.Revoke, &fanfarev1.RevokeRequest{Subject: subject})
	if err != nil {
		return time.Time{}, err
	}
	return response.GetUntil().AsTime(), nil
}

// OnRevocations makes the client's later subscriptions and watches ask for reports of revocations,
// until stop is called. Each RPC calls apply with a report before it delivers the frames that follow
// the report. Those subscriptions and watches pause while the server cannot read the revocations.
//
// Experimental: this method serves package sse and edges, and may change in any release.
func (c *Client) OnRevocations(apply func(*fanfarev1.RevocationReport)) (stop func()) {
	h := &c.reportHandlers
	h.mu.Lock()
	defer h.mu.Unlock()
	h.list = append(h.list, &apply)
	return func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.list = slices.DeleteFunc(slices.Clone(h.list), func(other *reportHandler) bool { return other == &apply })
	}
}

type reportHandler = func(*fanfarev1.RevocationReport)

// reportHandlers holds the arguments of OnRevocations.
type reportHandlers struct {
	mu   sync.Mutex
	list []*reportHandler // its elements are never overwritten
}

func (h *reportHandlers) get() []*reportHandler {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.list
}

// reportingConn implements OnRevocations for every RPC that has reports.
type reportingConn struct {
	grpc.ClientConnInterface
	handlers *reportHandlers
}

func (c reportingConn) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption) (grpc.ClientStream, error) {
	stream, err := c.ClientConnInterface.NewStream(ctx, desc, method, options...)
	if err != nil {
		return nil, err
	}
	return reportingStream{stream, c.handlers}, nil
}

type reportingStream struct {
	grpc.ClientStream
	handlers *reportHandlers
}

func (s reportingStream) SendMsg(m any) error {
	switch request := m.(type) {
	case *fanfarev1.SubscribeRequest:
		request.ReportRevocations = len(s.handlers.get()) > 0
	case *fanfarev1.WatchRequest:
		request.ReportRevocations = len(s.handlers.get()) > 0
	case *fanfarev1.SessionRequest:
		if subscribe := request.GetSubscribe().GetRequest(); subscribe != nil {
			subscribe.ReportRevocations = len(s.handlers.get()) > 0
		}
	}
	return s.ClientStream.SendMsg(m)
}

func (s reportingStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if response, ok := m.(interface {
		GetRevocations() *fanfarev1.RevocationReport
	}); ok && err == nil && response.GetRevocations() != nil {
		for _, apply := range s.handlers.get() {
			(*apply)(response.GetRevocations())
		}
	}
	return err
}
