package service

import (
	"cmp"
	"context"
	"errors"
	"io"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/internal/work"
)

// maxPendingRequests limits the unanswered requests of one Work call. At the limit, the
// server stops reading requests.
const maxPendingRequests = 2048

// Work implements TaskService.
func (s *Server) Work(stream fanfarev1.TaskService_WorkServer) error {
	c := &workCall{
		server:   s,
		stream:   stream,
		caller:   s.caller(stream.Context()),
		account:  quotaFromContext(stream.Context()).account,
		requests: make(chan workRequest),
		results:  make(chan *fanfarev1.WorkResult, maxPendingRequests),
	}
	return s.runSendLoop(stream, c.run, s.jitteredMaxAge(), &rpcError{
		code:    codes.ResourceExhausted,
		reason:  fanfarev1.ErrorReason_ERROR_REASON_SLOW_SUBSCRIBER,
		message: "write timeout: worker stopped reading responses; reconnect and resend unanswered requests",
		retryIn: slowSubscriberRetryDelay,
	})
}

// workCall is the state of one Work call. One goroutine reads requests in the receive
// method. A second goroutine handles them and sends all responses in the run method.
type workCall struct {
	server  *Server
	stream  fanfarev1.TaskService_WorkServer
	caller  *auth.Identity
	sender  *responseSender
	account *limits.Account

	// requests is closed after receiveErr is set. receiveErr is io.EOF if the client has
	// finished sending.
	requests   chan workRequest
	receiveErr error
	// pending counts unanswered requests. It never exceeds the capacity of results, so the
	// store's callback never blocks.
	pending int
	results chan *fanfarev1.WorkResult

	// The first request sets the fields below.
	group        backlog.GroupName
	lease        time.Duration
	sub          *work.Subscription
	claimsReady  <-chan struct{}
	heartbeatDue <-chan time.Time

	// listenerDown is true if the latest Status was not listening.
	listenerDown     bool
	listeningChanged <-chan struct{}
}

// workRequest is a request that counts toward its identity's limit on queued task updates
// until releaseQuota is called.
type workRequest struct {
	*fanfarev1.WorkRequest
	releaseQuota func()
}

// run sends the call's responses and returns its final status. When closeCtx is canceled,
// run stops accepting requests, answers the pending requests and returns. When ctx is
// canceled, it returns immediately.
func (c *workCall) run(ctx context.Context, w *responseSender, closeCtx context.Context) error {
	c.sender = w
	c.server.goroutines.Go(func() {
		defer close(c.requests)
		c.receiveErr = catchPanic(func() error { return c.receive(closeCtx) })
	})
	err := c.serve(closeCtx)
	for c.pending > 0 {
		select {
		case result := <-c.results:
			if err := c.sendResult(result); err != nil {
				return toRPCError(err)
			}
		case <-ctx.Done():
			return toRPCError(ctx.Err())
		}
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return toRPCError(err)
}

func (c *workCall) receive(ctx context.Context) error {
	for {
		request, err := c.stream.Recv()
		if err != nil {
			return err
		}
		// A request stays in memory until its update has finished.
		if fail := request.GetFail(); fail != nil {
			fail.Error = (&backlog.ClaimUpdate{Error: fail.GetError()}).StoredError()
		}
		if err := checkRequestSize(request); err != nil {
			return err
		}
		// Wait here rather than in submit, so that the call keeps sending responses.
		releaseQuota, err := c.account.BeginUpdate(ctx)
		if err != nil {
			return context.Cause(ctx)
		}
		select {
		case c.requests <- workRequest{request, releaseQuota}:
		case <-ctx.Done():
			releaseQuota()
			return context.Cause(ctx)
		}
	}
}

// serve accepts requests and sends claimed tasks, statuses and heartbeats. It returns the
// reason the call must end.
func (c *workCall) serve(ctx context.Context) (err error) {
	defer func() {
		if c.sub != nil {
			c.sub.Close()
		}
	}()
	pauseChanged := make(chan struct{}, 1)
	defer c.server.cfg.Revocations.Watch(c.caller.Subject, func() { wait.Signal(pauseChanged) })()
	for err == nil && ctx.Err() == nil {
		requests := c.requests
		if c.pending == maxPendingRequests {
			requests = nil
		}
		select {
		case request, ok := <-requests:
			if !ok {
				return c.receiveErr
			}
			err = c.handle(ctx, request)
		case result := <-c.results:
			err = c.sendResult(result)
		case <-c.claimsReady:
			err = c.sendClaims(ctx)
		case <-pauseChanged:
			err = c.onPauseChanged(ctx)
		case <-c.listeningChanged:
			err = c.sendStatusIfChanged()
		case <-c.heartbeatDue:
			err = c.sender.send(&fanfarev1.WorkResponse{Item: &fanfarev1.WorkResponse_Heartbeat{Heartbeat: &fanfarev1.WorkHeartbeat{}}})
		case <-ctx.Done():
		}
	}
	return cmp.Or(err, context.Cause(ctx))
}

// handle processes one request. An error ends the call.
func (c *workCall) handle(ctx context.Context, request workRequest) error {
	hasStart := request.GetStart() != nil
	isFirst := c.sub == nil
	if hasStart != isFirst {
		request.releaseQuota()
		return &backlog.LimitError{Field: "start", Message: "must be set in the first request and in no other"}
	}
	switch action := request.GetAction().(type) {
	case *fanfarev1.WorkRequest_Start:
		request.releaseQuota()
		if err := c.start(ctx, action.Start); err != nil {
			return prefixField("start", err)
		}
	case *fanfarev1.WorkRequest_Complete:
		update, err := parseUpdate(action.Complete, backlog.ActionComplete)
		c.submit(ctx, request, update, err)
	case *fanfarev1.WorkRequest_Fail:
		update, err := parseFail(action.Fail)
		c.submit(ctx, request, update, err)
	case *fanfarev1.WorkRequest_Extend:
		update, err := parseExtend(action.Extend, c.lease)
		c.submit(ctx, request, update, err)
	default:
		request.releaseQuota()
	}
	return c.sub.AddCredits(request.GetCredits())
}

func (c *workCall) start(ctx context.Context, start *fanfarev1.WorkStart) error {
	group, groupErr := parseGroupName(start.GetChannel(), start.GetGroup())
	lease, leaseErr := parseLease(start.GetLease(), backlog.DefaultLease)
	interval, intervalErr := parseOptionalDuration("poll_interval", start.GetPollInterval(), work.MinPollInterval, work.MaxPollInterval)
	if err := cmp.Or(groupErr, leaseErr, intervalErr, c.server.authorizeGroup(ctx, auth.Work, group)); err != nil {
		return err
	}
	sub, err := c.server.tasks.Subscribe(group, lease, interval, c.account)
	if err != nil {
		return err
	}
	c.group = group
	c.lease = lease
	c.sub = sub
	c.claimsReady = sub.Ready()
	c.heartbeatDue = time.Tick(c.server.cfg.Heartbeat)
	err = c.sender.send(&fanfarev1.WorkResponse{Item: &fanfarev1.WorkResponse_Started{Started: &fanfarev1.WorkStarted{
		Lease:        durationpb.New(lease),
		PollInterval: durationpb.New(sub.PollInterval()),
	}}})
	if err != nil {
		return err
	}
	return c.sendStatusIfChanged()
}

// onPauseChanged sends what is due after the revocations have become stale or current.
func (c *workCall) onPauseChanged(ctx context.Context) error {
	if c.sub == nil {
		return nil // WorkStarted must be the first response
	}
	if err := c.sendStatusIfChanged(); err != nil {
		return err
	}
	return c.sendClaims(ctx)
}

// sendStatusIfChanged tells the worker when delivery has been interrupted or has resumed.
func (c *workCall) sendStatusIfChanged() error {
	listening, changed := c.server.health.listening()
	c.listeningChanged = changed
	listening = listening && !c.server.cfg.Revocations.Paused(c.caller.Subject, time.Now())
	if c.listenerDown == !listening {
		return nil
	}
	c.listenerDown = !listening
	return c.sender.send(&fanfarev1.WorkResponse{Item: &fanfarev1.WorkResponse_Status{Status: &fanfarev1.Status{Listening: listening}}})
}

// submit passes a task update (complete, fail or extend) to the store, or rejects the
// update if parseErr is not nil. In both cases, the response is queued on c.results.
func (c *workCall) submit(ctx context.Context, request workRequest, update backlog.ClaimUpdate, parseErr error) {
	c.pending++
	result := &fanfarev1.WorkResult{RequestId: request.GetRequestId(), TaskId: update.ID}
	done := func(_ backlog.ClaimResult, err error) {
		request.releaseQuota()
		if err != nil {
			rpcErr := toTaskError(err)
			c.server.callLog.logInBandError(ctx, "Work request rejected", rpcErr)
			result.Error = rpcErr.toProto()
			result.State = taskStateToProto[rpcErr.taskState]
		}
		c.results <- result
	}
	if parseErr != nil {
		done(backlog.ClaimResult{}, parseErr)
		return
	}
	if c.server.cannotVerify(c.caller) {
		done(backlog.ClaimResult{}, toAuthError(auth.ErrRevocationsStale))
		return
	}
	update.Group = c.group
	// Store the update even if the worker disconnects, so that the task does not run again.
	c.server.tasks.UpdateClaim(context.WithoutCancel(ctx), update, done)
}

func (c *workCall) sendResult(result *fanfarev1.WorkResult) error {
	c.pending--
	return c.sender.send(&fanfarev1.WorkResponse{Item: &fanfarev1.WorkResponse_Result{Result: result}})
}

// sendClaims sends nothing while the revocations are incomplete. The dispatcher then releases the queued
// claims to other workers.
func (c *workCall) sendClaims(ctx context.Context) error {
	for c.sub != nil && ctx.Err() == nil && !c.caller.Expired(time.Now()) && c.server.checkDelivery(c.caller) == nil {
		response := &fanfarev1.WorkResponse{}
		claim, err := c.sub.Next()
		switch {
		case err != nil:
			rpcErr := toTaskError(err)
			c.server.callLog.logInBandError(ctx, "failed to claim tasks", rpcErr)
			response.Item = &fanfarev1.WorkResponse_Error{Error: rpcErr.toProto()}
		case claim != nil && c.server.checkDelivery(c.caller) != nil: // the claim can be newer than the first check
			c.sub.Release(claim)
			return nil
		case claim != nil:
			response.Item = &fanfarev1.WorkResponse_Claim{Claim: claimProto(claim)}
		default:
			return nil
		}
		if err := c.sender.send(response); err != nil {
			if claim != nil {
				c.sub.Release(claim)
			}
			return err
		}
	}
	return nil
}
