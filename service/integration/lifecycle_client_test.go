package integration

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"iter"
	"net/http"
	"slices"
	"strconv"
	"strings"

	gosse "github.com/tmaxmax/go-sse"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// scriptedStart is a way to start a subscription.
type scriptedStart struct {
	start   string // as an SSE query parameter
	request *fanfarev1.SubscribeRequest
	first   int // the step of the history at which delivery should begin
}

// starts returns each way to start at this point of the history.
func (s *scriptedStream) starts() []scriptedStart {
	epochStart := s.epochStart(len(s.steps))
	starts := []scriptedStart{
		{"from=oldest", fromOldest(s.name), epochStart},
		{"from=live", live(s.name), len(strings.TrimSuffix(s.steps, "S"))},
		{"last=1", lastN(s.name, 1), max(epochStart, strings.LastIndex(s.steps, "P"))},
		{"after=0-0", after(s.name, backlog.Position{}), strings.LastIndex(s.steps, "X") + 1},
	}
	if i := strings.Index(s.steps, "P"); i >= 0 {
		starts = append(starts, scriptedStart{"after=" + s.positions[i].String(), after(s.name, s.positions[i]), i + 1})
	}
	return starts
}

// scriptedSubscriber records the events of a stream up to the first close or seal.
type scriptedSubscriber struct {
	scriptedStart
	stream       *scriptedStream
	transport    transport
	token        string // the last resume token or event ID
	observations []observation
	ended        bool
	err          error

	// next and stop control the current subscription. They are nil while there is none.
	next func() (struct{}, bool)
	stop func()
}

// transport is a way to subscribe.
type transport struct {
	name string
	// reportsResumes is true if a resumed subscription gets a gap for missed ephemeral frames.
	reportsResumes bool
	// follow records the events of one subscription until sub has ended. It calls caughtUp after
	// the replay, and returns early if the result is false.
	follow func(ctx context.Context, sub *scriptedSubscriber, caughtUp func() bool) error
}

// connect starts or resumes the subscription if necessary, and reads until it has caught up.
func (sub *scriptedSubscriber) connect(ctx context.Context) {
	if sub.next != nil || sub.ended || sub.err != nil {
		return
	}
	o := observation{kind: sawStart, index: len(sub.stream.steps)}
	if sub.token != "" || sub.request.GetAfter() != nil {
		o.kind = sawResume
	}
	sub.record(o)
	sub.next, sub.stop = iter.Pull(func(yield func(struct{}) bool) {
		ctx, cancel := context.WithTimeout(ctx, testenv.Timeout)
		defer cancel()
		caughtUp := func() bool { return yield(struct{}{}) }
		sub.err = sub.transport.follow(ctx, sub, caughtUp)
		if sub.isExpectedEviction() {
			// Report the loss and resume, as the SSE handler does.
			sub.record(observation{kind: sawEphemeralGap})
			sub.err = sub.transport.follow(ctx, sub, caughtUp)
		}
	})
	sub.next()
}

// isExpectedEviction reports whether the subscription ended as streamHistory.mayBeEvicted allows.
func (sub *scriptedSubscriber) isExpectedEviction() bool {
	info, _ := statusDetails(sub.err)
	lastClose := strings.LastIndex(sub.stream.steps, "C")
	return info.GetReason() == "SLOW_SUBSCRIBER" && slices.Contains(sub.observations, observation{kind: sawGap}) &&
		lastClose >= 0 && sub.stream.mayBeEvicted(lastClose)
}

func (sub *scriptedSubscriber) disconnect() {
	sub.stop()
	sub.next, sub.stop = nil, nil
}

func (sub *scriptedSubscriber) readToEnd() {
	for more := sub.next != nil; more; {
		_, more = sub.next()
	}
}

func (sub *scriptedSubscriber) record(o observation) {
	sub.observations = append(sub.observations, o)
	sub.ended = o.kind == 'C' || o.kind == 'S' || o.kind == sawNoContent
}

func (sub *scriptedSubscriber) recordFrame(payload string, position backlog.Position) {
	index, err := strconv.Atoi(payload)
	if err != nil {
		index = -1 // matches no step
	}
	sub.record(observation{kindIf(position.IsZero(), 'E', 'P'), index, position})
}

func kindIf(condition bool, then, otherwise byte) byte {
	if condition {
		return then
	}
	return otherwise
}

func grpcTransport(name string, client fanfarev1.FanfareServiceClient) transport {
	return transport{name, false, func(ctx context.Context, sub *scriptedSubscriber, caughtUp func() bool) error {
		request := sub.request
		if sub.token != "" {
			request = fromToken(sub.stream.name, sub.token)
		}
		call, err := client.Subscribe(ctx, request)
		if err != nil {
			return err
		}
		for {
			r, err := call.Recv()
			if err != nil {
				return err
			}
			if sub.recordResponse(r); sub.ended || r.GetCaughtUp() != nil && !caughtUp() {
				return nil
			}
		}
	}}
}

func (sub *scriptedSubscriber) recordResponse(r *fanfarev1.SubscribeResponse) {
	sub.token = cmp.Or(r.GetResumeToken(), sub.token)
	for _, frame := range r.GetFrames() {
		sub.recordFrame(string(frame.GetPayload()), toPosition(frame.GetPosition()))
	}
	if gap := r.GetGap(); gap != nil {
		sub.record(observation{kind: kindIf(gap.GetReason() == gapEphemeral, sawEphemeralGap, sawGap)})
	}
	if closed := r.GetClosed(); closed != nil {
		sub.record(observation{kind: kindIf(closed.GetSealed(), 'S', 'C'), position: toPosition(closed.GetLast())})
	}
}

func sseTransport(name, addr string) transport {
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	return transport{name, true, func(ctx context.Context, sub *scriptedSubscriber, caughtUp func() bool) error {
		url := fmt.Sprintf("http://%s/v1/events?format=json&channel=%s&%s", addr, sub.stream.name.Channel, sub.start)
		request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
		if err != nil {
			return err
		}
		if sub.token != "" {
			request.Header.Set("Last-Event-ID", sub.token)
		}
		response, err := client.Do(request)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		if response.StatusCode == http.StatusNoContent {
			sub.record(observation{kind: sawNoContent})
			return nil
		}
		for event, err := range gosse.Read(response.Body, nil) {
			if err == nil {
				err = sub.recordEvent(event)
			}
			if err != nil || sub.ended || event.Type == "fanfare.caught_up" && !caughtUp() {
				return err
			}
		}
		return fmt.Errorf("%s: %w", response.Status, io.ErrUnexpectedEOF)
	}}
}

func (sub *scriptedSubscriber) recordEvent(event gosse.Event) error {
	sub.token = cmp.Or(event.LastEventID, sub.token)
	if event.Data == "" {
		return nil
	}
	var data struct {
		Payload, Reason, Position, Last string
		Sealed                          bool
	}
	if err := json.Unmarshal([]byte(event.Data), &data); err != nil {
		return err
	}
	position, err := backlog.ParsePosition(cmp.Or(data.Position, data.Last, "0-0"))
	switch event.Type {
	case "", "message":
		sub.recordFrame(data.Payload, position)
	case "fanfare.gap":
		sub.record(observation{kind: kindIf(data.Reason == "EPHEMERAL_MAYBE_MISSED", sawEphemeralGap, sawGap)})
	case "fanfare.closed":
		sub.record(observation{kind: kindIf(data.Sealed, 'S', 'C'), position: position})
	case "fanfare.reconnect":
		return fmt.Errorf("response ended with %s", data.Reason)
	}
	return err
}
