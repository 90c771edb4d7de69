//go:build e2e && cluster

package e2e

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// edgeClient lets a follower subscribe through the edge.
func edgeClient() fanfarev1.FanfareServiceClient { return sseClient{} }

// sseClient implements Subscribe, from the oldest frame or after a position, with Server-Sent Events.
type sseClient struct{ fanfarev1.FanfareServiceClient }

func (sseClient) Subscribe(ctx context.Context, r *fanfarev1.SubscribeRequest, _ ...grpc.CallOption) (fanfarev1.FanfareService_SubscribeClient, error) {
	request, err := http.NewRequestWithContext(ctx, "GET", fmt.Sprintf("http://edge:7480/v1/events/%s/%s?format=json", r.GetChannel(), r.GetScope()), nil)
	if err != nil {
		return nil, err
	}
	if after := r.GetAfter(); after != nil {
		request.Header.Set("Last-Event-ID", backlog.Position{Epoch: after.GetEpoch(), Sequence: after.GetSequence()}.String())
	}
	response, err := clusterHTTP.Do(request)
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	context.AfterFunc(ctx, func() { response.Body.Close() })
	switch {
	case response.StatusCode >= http.StatusInternalServerError:
		return nil, status.Error(codes.Unavailable, response.Status)
	case response.StatusCode != http.StatusOK:
		return nil, fmt.Errorf("edge answered %s", response.Status)
	}
	return &sseCall{body: bufio.NewReader(response.Body)}, nil
}

type sseCall struct {
	grpc.ClientStream
	body *bufio.Reader
	// lastID is the position from which a browser would resume.
	lastID *fanfarev1.Position
}

func (c *sseCall) Recv() (*fanfarev1.SubscribeResponse, error) {
	var event, data string
	for {
		line, err := c.body.ReadString('\n')
		if err != nil {
			return nil, status.Error(codes.Unavailable, err.Error())
		}
		field, value, _ := strings.Cut(strings.TrimSuffix(line, "\n"), ":")
		value = strings.TrimPrefix(value, " ")
		switch {
		case field == "event":
			event = value
		case field == "data":
			data = value
		case field == "id":
			p, err := backlog.ParsePosition(value)
			if err != nil {
				return nil, err
			}
			c.lastID = &fanfarev1.Position{Epoch: p.Epoch, Sequence: p.Sequence}
		case line == "\n" && data != "":
			return c.decode(event, data)
		}
	}
}

func (c *sseCall) decode(event, data string) (*fanfarev1.SubscribeResponse, error) {
	var fields struct {
		Payload, Reason    string
		ContentType        string `json:"content_type"`
		Ephemeral, Resumed bool
	}
	response := new(fanfarev1.SubscribeResponse)
	err := json.Unmarshal([]byte(data), &fields)
	switch event {
	case "", "message":
		response.Frames = []*fanfarev1.Frame{{Position: c.lastID, Payload: []byte(fields.Payload), ContentType: fields.ContentType, Ephemeral: fields.Ephemeral}}
	case "fanfare.subscribed":
		response.Notice = &fanfarev1.SubscribeResponse_Subscribed{Subscribed: &fanfarev1.Subscribed{Resumed: fields.Resumed, ResumeAfter: c.lastID}}
	case "fanfare.gap":
		reason := fanfarev1.GapReason(fanfarev1.GapReason_value["GAP_REASON_"+fields.Reason])
		response.Notice = &fanfarev1.SubscribeResponse_Gap{Gap: &fanfarev1.Gap{Reason: reason, ResumeAfter: c.lastID}}
	}
	return response, err
}
