package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"time"

	"github.com/cenkalti/backoff/v5"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// watcher subscribes to the shop's changes using only the generated gRPC stubs. Package
// clientlib provides the same resume logic ready-made.
type watcher struct {
	client fanfarev1.FanfareServiceClient
	// onChange is called once per change, in order. An error stops the watcher.
	onChange func(*fanfarev1.Position, change) error
	// onGap is called when changes were lost. An application that caches orders must
	// then reload them. An error stops the watcher.
	onGap func(*fanfarev1.Gap) error
	log   *log.Logger

	// last is the position to resume after. Nil starts at the oldest change in the
	// backlog.
	last    *fanfarev1.Position
	backoff *backoff.ExponentialBackOff
}

// run subscribes and resumes after transient errors. It returns nil when ctx is canceled
// or the stream is closed.
func (w *watcher) run(ctx context.Context) error {
	w.backoff = backoff.NewExponentialBackOff()
	w.backoff.InitialInterval, w.backoff.MaxInterval = 100*time.Millisecond, 5*time.Second
	for {
		err := w.subscribe(ctx)
		switch {
		case ctx.Err() != nil:
			return nil
		case errors.Is(err, io.EOF):
			w.log.Print("stream closed")
			return nil
		case !resumable(err):
			return err
		}
		delay := max(w.backoff.NextBackOff(), retryDelay(err))
		w.log.Printf("%s; subscribing %s in %v", status.Convert(err).Message(), w.describeStart(), delay.Round(time.Millisecond))
		select {
		case <-time.After(delay):
		case <-ctx.Done():
		}
	}
}

func (w *watcher) describeStart() string {
	if w.last == nil {
		return "from the oldest change"
	}
	return "after " + formatPosition(w.last)
}

// resumable reports whether a subscription that failed with err can be resumed.
func resumable(err error) bool {
	switch status.Code(err) {
	case codes.Unavailable:
		return true
	case codes.ResourceExhausted: // also returned for an oversized frame, which is permanent
		info := statusDetail[*errdetails.ErrorInfo](err)
		return info.GetReason() == "SLOW_SUBSCRIBER"
	default:
		return false
	}
}

// retryDelay returns the delay requested by the server, or 0.
func retryDelay(err error) time.Duration {
	return statusDetail[*errdetails.RetryInfo](err).GetRetryDelay().AsDuration()
}

// statusDetail returns the gRPC status detail of type D, or nil. Generated getters are
// safe to call on nil.
func statusDetail[D any](err error) (zero D) {
	for _, d := range status.Convert(err).Details() {
		if found, ok := d.(D); ok {
			return found
		}
	}
	return zero
}

// subscribe runs one Subscribe RPC. It returns io.EOF if the stream is closed.
func (w *watcher) subscribe(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	request := &fanfarev1.SubscribeRequest{Channel: channel, Scope: scope}
	if w.last != nil {
		request.Start = &fanfarev1.SubscribeRequest_After{After: w.last}
	}
	call, err := w.client.Subscribe(ctx, request)
	if err != nil {
		return err
	}
	for {
		response, err := call.Recv()
		if err != nil {
			return err
		}
		if err := w.handleResponse(response); err != nil {
			return err
		}
	}
}

// handleResponse processes a batch of frames or one notice. It ignores informational and
// unknown notices.
func (w *watcher) handleResponse(response *fanfarev1.SubscribeResponse) error {
	for _, frame := range response.GetFrames() {
		if err := w.handleFrame(frame); err != nil {
			return err
		}
	}
	switch notice := response.GetNotice().(type) {
	case *fanfarev1.SubscribeResponse_Subscribed:
		w.backoff.Reset()
		// Keep an existing position until a frame or gap advances it. Otherwise a
		// disconnect between Subscribed and Gap would hide the gap.
		if w.last == nil {
			w.last = notice.Subscribed.GetResumeAfter()
		}
	case *fanfarev1.SubscribeResponse_Gap:
		if err := w.onGap(notice.Gap); err != nil {
			return err
		}
		w.last = notice.Gap.GetResumeAfter()
	}
	return nil
}

// handleFrame advances the position only after onChange succeeds.
func (w *watcher) handleFrame(frame *fanfarev1.Frame) error {
	position := frame.GetPosition()
	if next := w.last.GetSequence() + 1; position.GetSequence() != next {
		return fmt.Errorf("unexpected position %s: want sequence %d", formatPosition(position), next)
	}
	var c change
	if err := json.Unmarshal(frame.GetPayload(), &c); err != nil {
		return fmt.Errorf("decode change %s: %w", formatPosition(position), err)
	}
	if err := w.onChange(position, c); err != nil {
		return err
	}
	w.last = position
	return nil
}
