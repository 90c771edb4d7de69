package sse_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"net/url"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// protocols returns a protocol set that enables HTTP/1, unencrypted HTTP/2, or both.
func protocols(http1, http2 bool) *http.Protocols {
	var p http.Protocols
	p.SetHTTP1(http1)
	p.SetUnencryptedHTTP2(http2)
	return &p
}

// edge is an SSE server that keeps its address across restarts.
type edge struct {
	client   *clientlib.Client
	addr     string
	handler  *sse.Handler
	server   *http.Server
	errorLog testenv.Logs
}

func (e *edge) start(t *testing.T) {
	listener, err := net.Listen("tcp", e.addr)
	require.NoError(t, err)
	// RelayBytes and MaxRelayBytes keep the handler's event caches tiny, so that
	// reconnecting clients have to replay frames from a replica.
	e.handler = sse.New(e.client, sse.Config{Authorize: sse.AllowAll, Retry: time.Millisecond, RelayBytes: 4 << 10, MaxRelayBytes: 12 << 10})
	server := &http.Server{Handler: e.handler, ErrorLog: log.New(&e.errorLog, "", 0), Protocols: protocols(true, true)}
	e.server = server
	go func() { _ = server.Serve(listener) }()
}

func (e *edge) stop() {
	e.handler.Close()
	_ = e.server.Close()
}

func (e *edge) restart(t *testing.T, drain bool) {
	if drain {
		e.handler.Drain(clienttest.Context(t))
	}
	e.stop()
	e.start(t)
}

// Replicas and SSE servers crash, drain and lose connections under load. Clients resume
// with Last-Event-ID on either SSE server and over either HTTP version.
func TestHandler_GuaranteesHoldUnderChaos(t *testing.T) {
	t.Parallel()
	random := testenv.NewRandom(t)
	servicetest.OnEachStore(t, servicetest.Needs{servicetest.Replicas}, func(t *testing.T, db servicetest.Database) {
		cluster := clienttest.StartCluster(t, db.URL)
		var edges []*edge
		var httpClients []*http.Client
		for i, options := range [][]clientlib.Option{nil, {clientlib.WithSession()}} {
			e := &edge{client: clienttest.FromConn(t, cluster.Connect(), options...), addr: testenv.FreeAddress(t)}
			e.start(t)
			t.Cleanup(e.stop)
			edges = append(edges, e)
			// The first HTTP client uses HTTP/1.1, and the second uses HTTP/2.
			httpClients = append(httpClients, &http.Client{Transport: &http.Transport{Protocols: protocols(i == 0, i == 1)}})
			t.Cleanup(httpClients[i].CloseIdleConnections)
		}
		replicaClient := fanfarev1.NewFanfareServiceClient(cluster.Connect())
		// The index is the HTTP major version, 1 or 2.
		var responsesByVersion [3]atomic.Uint64
		traffic := servicetest.StartTraffic(t, func() fanfarev1.FanfareServiceClient {
			return &sseAdapter{replicaClient, "http://" + edges[random.IntN(2)].addr, httpClients[random.IntN(2)], &responsesByVersion}
		})
		for n := range testenv.Scale(5, 150) {
			traffic.AwaitAcknowledged(20 + random.Int64N(100))
			switch i := random.IntN(2); n % 5 {
			case 0:
				cluster.Crash(i)
			case 1:
				edges[i].restart(t, true)
			case 2:
				cluster.Drain(i)
			case 3:
				cluster.Proxies[i].Reset()
			case 4:
				edges[i].restart(t, false)
			}
		}
		traffic.Finish()
		for _, e := range edges {
			// net/http recovers from handler panics, so they show up only in the error log.
			require.NotContains(t, e.errorLog.String(), "panic")
		}
		require.Positive(t, responsesByVersion[1].Load())
		require.Positive(t, responsesByVersion[2].Load())
	})
}

// sseAdapter implements Subscribe over SSE, so that servicetest, which expects a gRPC
// client, can check the delivery guarantees of a Handler.
// Other RPCs go directly to a replica.
type sseAdapter struct {
	fanfarev1.FanfareServiceClient
	url  string
	http *http.Client
	// responsesByVersion counts responses by HTTP major version.
	responsesByVersion *[3]atomic.Uint64
}

func (a *sseAdapter) Subscribe(ctx context.Context, request *fanfarev1.SubscribeRequest, _ ...grpc.CallOption) (grpc.ServerStreamingClient[fanfarev1.SubscribeResponse], error) {
	query := url.Values{"format": {"json"}, "channel": {request.GetChannel()}, "scope": {request.GetScope()}}
	s := &eventStream{ctx: ctx, after: request.GetAfter()}
	switch start := request.GetStart().(type) {
	case *fanfarev1.SubscribeRequest_Live:
		query.Set("from", "live")
	case *fanfarev1.SubscribeRequest_Last:
		query.Set("last", fmt.Sprint(start.Last))
	}
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, a.url+"/v1/events?"+query.Encode(), nil)
	if err != nil {
		return nil, err
	}
	if s.after != nil {
		r.Header.Set("Last-Event-ID", positionText(s.after))
	}
	if s.response, err = a.http.Do(r); err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	a.responsesByVersion[s.response.ProtoMajor].Add(1)
	if s.response.StatusCode != http.StatusOK {
		_ = s.response.Body.Close()
		return nil, status.Errorf(codes.Internal, "unexpected HTTP status %s", s.response.Status)
	}
	s.parser = newParser(s.response.Body)
	return s, nil
}

func positionText(p *fanfarev1.Position) string {
	return clientlib.Position{Epoch: p.GetEpoch(), Sequence: p.GetSequence()}.String()
}

// eventStream presents an SSE response as a Subscribe RPC.
type eventStream struct {
	grpc.ClientStream
	ctx      context.Context
	response *http.Response
	parser   *parser
	after    *fanfarev1.Position
}

func (s *eventStream) Recv() (*fanfarev1.SubscribeResponse, error) {
	response, err := s.recv()
	if err != nil {
		_ = s.response.Body.Close()
	}
	return response, err
}

func (s *eventStream) recv() (*fanfarev1.SubscribeResponse, error) {
	for {
		e, err := s.parser.next()
		switch {
		case errors.Is(err, errMalformed):
			return nil, status.Error(codes.Internal, err.Error())
		case err != nil && s.ctx.Err() != nil:
			return nil, status.FromContextError(s.ctx.Err()).Err()
		case err != nil:
			return nil, status.Error(codes.Unavailable, err.Error())
		case e.kind == "fanfare.subscribed":
			p, err := parsePosition(e.id)
			return &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Subscribed{
				Subscribed: &fanfarev1.Subscribed{ResumeAfter: p, Resumed: s.after != nil},
			}}, err
		default:
			response, err := s.toResponse(e)
			if response != nil || err != nil {
				return response, err
			}
		}
	}
}

// eventData is the union of the events' JSON fields.
type eventData struct {
	Position      string            `json:"position"`
	Payload       *string           `json:"payload"`
	PayloadBase64 []byte            `json:"payload_base64"`
	ContentType   string            `json:"content_type"`
	EventType     string            `json:"event_type"`
	Headers       map[string]string `json:"headers"`
	Created       *time.Time        `json:"created"`
	Ephemeral     bool              `json:"ephemeral"`
	Reason        string            `json:"reason"`
	ResumeAfter   string            `json:"resume_after"`
}

func (s *eventStream) toResponse(e event) (*fanfarev1.SubscribeResponse, error) {
	var d eventData
	if err := json.Unmarshal([]byte(e.data), &d); err != nil {
		return nil, status.Errorf(codes.Internal, "decode event %v: %v", e, err)
	}
	switch e.kind {
	case "message":
		f, err := toProtoFrame(d)
		if err == nil && f.GetPosition() != nil && e.id != d.Position {
			err = status.Errorf(codes.Internal, "frame %s has the id %s", d.Position, e.id)
		}
		return &fanfarev1.SubscribeResponse{Frames: []*fanfarev1.Frame{f}}, err
	case "fanfare.gap":
		p, err := parsePosition(d.ResumeAfter)
		reason := fanfarev1.GapReason(fanfarev1.GapReason_value["GAP_REASON_"+d.Reason])
		return &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Gap{Gap: &fanfarev1.Gap{Reason: reason, ResumeAfter: p}}}, err
	case "fanfare.caught_up":
		p, err := parsePosition(d.Position)
		return &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_CaughtUp{CaughtUp: &fanfarev1.CaughtUp{Position: p}}}, err
	case "fanfare.reconnect":
		return nil, status.Error(codes.Unavailable, d.Reason)
	case "fanfare.status":
		return nil, nil
	default:
		return nil, status.Errorf(codes.Internal, "unexpected event type %s", e.kind)
	}
}

func toProtoFrame(d eventData) (*fanfarev1.Frame, error) {
	f := &fanfarev1.Frame{ContentType: d.ContentType, EventType: d.EventType, Headers: d.Headers, Payload: d.PayloadBase64, Ephemeral: d.Ephemeral}
	if d.Payload != nil {
		f.Payload = []byte(*d.Payload)
	}
	if d.Created != nil {
		f.Created = timestamppb.New(*d.Created)
	}
	var err error
	if !d.Ephemeral {
		f.Position, err = parsePosition(d.Position)
	}
	return f, err
}

func parsePosition(text string) (*fanfarev1.Position, error) {
	p, err := clientlib.ParsePosition(text)
	if err != nil {
		return nil, status.Error(codes.Internal, err.Error())
	}
	return &fanfarev1.Position{Epoch: p.Epoch, Sequence: p.Sequence}, nil
}
