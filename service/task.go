package service

import (
	"cmp"
	"context"
	"fmt"
	"strconv"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
)

// Enqueue implements TaskService.
func (s *Server) Enqueue(ctx context.Context, req *fanfarev1.EnqueueRequest) (*fanfarev1.EnqueueResponse, error) {
	task, err := parseEnqueue(req)
	if err != nil {
		return nil, toRPCError(err)
	}
	if err := s.authorizeGroup(ctx, auth.Enqueue, task.Group); err != nil {
		return nil, err
	}
	advice := "retry with the same idempotency key"
	if task.IdempotencyKey == "" {
		preventResend(ctx)
		advice = "retrying may enqueue a duplicate (set idempotency_key to make retries safe)"
	}
	result, err := s.tasks.Enqueue(ctx, task)
	if err != nil {
		return nil, toTaskError(err).withMessageIfReason(fanfarev1.ErrorReason_ERROR_REASON_OUTCOME_UNKNOWN,
			"outcome unknown: the task may or may not have been stored; "+advice)
	}
	return &fanfarev1.EnqueueResponse{TaskId: result.ID, Duplicate: result.Duplicate}, nil
}

// ClaimTask implements TaskService.
func (s *Server) ClaimTask(ctx context.Context, req *fanfarev1.ClaimTaskRequest) (*fanfarev1.ClaimTaskResponse, error) {
	lease, err := parseLease(req.GetLease(), backlog.DefaultLease)
	if err != nil {
		return nil, toRPCError(err)
	}
	if _, err := s.authorizeTask(ctx, req.GetTaskId()); err != nil {
		return nil, err
	}
	claim, err := s.tasks.ClaimTask(ctx, req.GetTaskId(), lease)
	if err != nil {
		return nil, toTaskError(err)
	}
	if err := s.checkDelivery(auth.FromContext(ctx)); err != nil {
		// If the release fails, the lease expires.
		release := backlog.ClaimUpdate{ID: claim.ID, Group: claim.Group, LeaseToken: claim.LeaseToken, Action: backlog.ActionRelease}
		s.tasks.UpdateClaim(context.WithoutCancel(ctx), release, func(backlog.ClaimResult, error) {})
		return nil, withheldError(err)
	}
	return &fanfarev1.ClaimTaskResponse{Claim: claimProto(&claim)}, nil
}

// CompleteTask implements TaskService.
func (s *Server) CompleteTask(ctx context.Context, req *fanfarev1.CompleteTaskRequest) (*fanfarev1.CompleteTaskResponse, error) {
	update, err := parseUpdate(req, backlog.ActionComplete)
	if err != nil {
		return nil, toRPCError(err)
	}
	if _, err := s.updateClaim(ctx, update); err != nil {
		return nil, toTaskError(err)
	}
	return &fanfarev1.CompleteTaskResponse{}, nil
}

// FailTask implements TaskService.
func (s *Server) FailTask(ctx context.Context, req *fanfarev1.FailTaskRequest) (*fanfarev1.FailTaskResponse, error) {
	update, err := parseFail(req)
	if err != nil {
		return nil, toRPCError(err)
	}
	result, err := s.updateClaim(ctx, update)
	if err != nil {
		return nil, toTaskError(err)
	}
	response := &fanfarev1.FailTaskResponse{State: taskStateToProto[result.State]}
	if result.State == backlog.TaskWaiting {
		response.Due = timestampProto(result.Due)
	}
	return response, nil
}

// ExtendTask implements TaskService.
func (s *Server) ExtendTask(ctx context.Context, req *fanfarev1.ExtendTaskRequest) (*fanfarev1.ExtendTaskResponse, error) {
	update, err := parseExtend(req, backlog.DefaultLease)
	if err != nil {
		return nil, toRPCError(err)
	}
	result, err := s.updateClaim(ctx, update)
	if err != nil {
		return nil, toTaskError(err)
	}
	return &fanfarev1.ExtendTaskResponse{Expires: timestampProto(result.Due)}, nil
}

// updateClaim authorizes an update to a claimed task, submits it and waits for the result.
func (s *Server) updateClaim(ctx context.Context, update backlog.ClaimUpdate) (backlog.ClaimResult, error) {
	group, err := s.authorizeTask(ctx, update.ID)
	if err != nil {
		return backlog.ClaimResult{}, err
	}
	update.Group = group
	releaseQuota, err := quotaFromContext(ctx).account.BeginUpdate(ctx)
	if err != nil {
		return backlog.ClaimResult{}, err
	}
	var result backlog.ClaimResult
	done := make(chan error, 1)
	s.tasks.UpdateClaim(ctx, update, func(r backlog.ClaimResult, err error) {
		releaseQuota()
		result = r
		done <- err
	})
	select {
	case err := <-done:
		return result, err
	case <-ctx.Done():
		return backlog.ClaimResult{}, ctx.Err()
	}
}

// RequeueTask implements TaskService.
func (s *Server) RequeueTask(ctx context.Context, req *fanfarev1.RequeueTaskRequest) (*fanfarev1.RequeueTaskResponse, error) {
	task, err := s.tasks.RequeueTask(ctx, req.GetTaskId())
	if err != nil {
		return nil, toTaskError(err)
	}
	return &fanfarev1.RequeueTaskResponse{Task: taskProto(&task)}, nil
}

// CancelTask implements TaskService.
func (s *Server) CancelTask(ctx context.Context, req *fanfarev1.CancelTaskRequest) (*fanfarev1.CancelTaskResponse, error) {
	task, err := s.tasks.CancelTask(ctx, req.GetTaskId())
	if err != nil {
		return nil, toTaskError(err)
	}
	return &fanfarev1.CancelTaskResponse{Task: taskProto(&task)}, nil
}

// ListTasks implements TaskService.
func (s *Server) ListTasks(ctx context.Context, req *fanfarev1.ListTasksRequest) (*fanfarev1.ListTasksResponse, error) {
	filter, err := parseTaskFilter(req)
	if err != nil {
		return nil, toRPCError(err)
	}
	tasks, more, err := s.tasks.ListTasks(ctx, filter)
	if err != nil {
		return nil, toReadError(err)
	}
	response := &fanfarev1.ListTasksResponse{}
	for i := range tasks {
		response.Tasks = append(response.Tasks, taskProto(&tasks[i]))
	}
	if more {
		response.NextPageToken = strconv.FormatInt(tasks[len(tasks)-1].ID, 10)
	}
	return response, nil
}

// ListGroups implements TaskService. It reuses the page tokens and request parsing of
// ListStreams by treating a group's name as a stream's scope.
func (s *Server) ListGroups(ctx context.Context, req *fanfarev1.ListGroupsRequest) (*fanfarev1.ListGroupsResponse, error) {
	channel := req.GetChannel()
	after, size, err := parseListRequest(&fanfarev1.ListStreamsRequest{Channel: channel, PageSize: req.GetPageSize(), PageToken: req.GetPageToken()})
	if err != nil {
		return nil, toRPCError(err)
	}
	groups, err := s.tasks.ListGroups(ctx, channel, backlog.GroupName{Channel: after.Channel, Group: after.Scope}, size)
	if err != nil {
		return nil, toReadError(err)
	}
	response := &fanfarev1.ListGroupsResponse{}
	for _, g := range groups {
		response.Groups = append(response.Groups, groupStatsProto(g))
	}
	if len(groups) < size {
		return response, nil
	}
	// The page is full. Return a page token only if another group follows.
	last := groups[size-1].Group
	nextGroups, err := s.tasks.ListGroups(ctx, channel, last, 1)
	if err != nil {
		return nil, toReadError(err)
	}
	if len(nextGroups) > 0 {
		response.NextPageToken = encodePageToken(channel, backlog.StreamName{Channel: last.Channel, Scope: last.Group})
	}
	return response, nil
}

func (s *Server) authorizeGroup(ctx context.Context, a auth.Action, group backlog.GroupName) error {
	if !s.caller(ctx).Allows(a, group.Channel, group.Group) {
		return permissionDeniedError(a, fmt.Sprintf("on channel %q, group %q", group.Channel, group.Group))
	}
	return nil
}

// authorizeTask returns a task's group if the caller has the "work" permission on that group.
func (s *Server) authorizeTask(ctx context.Context, id int64) (backlog.GroupName, error) {
	group, err := s.tasks.TaskGroup(ctx, id)
	if err != nil {
		return group, toTaskError(err)
	}
	if s.authorizeGroup(ctx, auth.Work, group) != nil {
		// Task IDs can be guessed, so the error must not name the channel or group.
		return group, permissionDeniedError(auth.Work, fmt.Sprintf("for task %d", id))
	}
	return group, nil
}

// toTaskError is like toRPCError, but its messages describe tasks instead of publishes.
func toTaskError(err error) *rpcError {
	return toRPCError(err).
		withMessageIfReason(fanfarev1.ErrorReason_ERROR_REASON_OUTCOME_UNKNOWN, "outcome unknown: the task may or may not have been updated").
		withMessageIfReason(fanfarev1.ErrorReason_ERROR_REASON_PUBLISH_QUEUE_FULL, "too many task writes are waiting to commit; nothing was stored")
}

func parseGroupName(channel, group string) (backlog.GroupName, error) {
	name := backlog.GroupName{Channel: channel, Group: group}
	return name, cmp.Or(checkUTF8(textField{"channel", channel}, textField{"group", group}), name.Validate())
}

// parseOptionalDuration returns 0 if value is nil or zero. Any other value must be
// between minimum and maximum, inclusive.
func parseOptionalDuration(field string, value *durationpb.Duration, minimum, maximum time.Duration) (time.Duration, error) {
	d := value.AsDuration()
	malformed := value != nil && !value.IsValid()
	outOfRange := d != 0 && (d < minimum || d > maximum)
	if malformed || outOfRange {
		return 0, &backlog.LimitError{Field: field, Message: fmt.Sprintf("must be a duration from %s to %.0fh", minimum, maximum.Hours())}
	}
	return d, nil
}

func parseLease(value *durationpb.Duration, defaultLease time.Duration) (time.Duration, error) {
	lease, err := parseOptionalDuration("lease", value, backlog.MinLease, backlog.MaxLease)
	return cmp.Or(lease, defaultLease), err
}

// parseEnqueue converts a request to a task. It validates the group name, the delay and
// the text encoding. The store checks the other limits, such as the payload size.
func parseEnqueue(req *fanfarev1.EnqueueRequest) (backlog.NewTask, error) {
	group, groupErr := parseGroupName(req.GetChannel(), req.GetGroup())
	delay, delayErr := parseOptionalDuration("delay", req.GetDelay(), 0, backlog.MaxTaskDelay)
	textErr := checkUTF8(textField{"content_type", req.GetContentType()}, textField{"unique_key", req.GetUniqueKey()},
		textField{"idempotency_key", req.GetIdempotencyKey()})
	for name, value := range req.GetHeaders() {
		textErr = cmp.Or(textErr, checkUTF8(textField{"headers", name}, textField{"headers", value}))
	}
	return backlog.NewTask{
		Group:       group,
		Payload:     req.GetPayload(),
		ContentType: req.GetContentType(),
		Headers:     req.GetHeaders(),
		Delay:       delay,
		MaxAttempts: int(req.GetMaxAttempts()),
		UniqueKey:   req.GetUniqueKey(),

		ReleaseKeyOnClaim: req.GetReleaseKeyOnClaim(),
		IdempotencyKey:    req.GetIdempotencyKey(),
		GeneratedKey:      req.GetGeneratedKey(),
	}, cmp.Or(groupErr, delayErr, textErr)
}

// updateRequest is a CompleteTaskRequest, FailTaskRequest or ExtendTaskRequest.
type updateRequest interface {
	GetTaskId() int64
	GetLeaseToken() string
}

func parseUpdate(req updateRequest, action backlog.ClaimAction) (backlog.ClaimUpdate, error) {
	update := backlog.ClaimUpdate{ID: req.GetTaskId(), LeaseToken: req.GetLeaseToken(), Action: action}
	return update, checkUTF8(textField{"lease_token", update.LeaseToken})
}

func parseExtend(req *fanfarev1.ExtendTaskRequest, defaultLease time.Duration) (backlog.ClaimUpdate, error) {
	update, err := parseUpdate(req, backlog.ActionExtend)
	if err == nil {
		update.Duration, err = parseLease(req.GetLease(), defaultLease)
	}
	return update, err
}

func parseFail(req *fanfarev1.FailTaskRequest) (backlog.ClaimUpdate, error) {
	update, err := parseUpdate(req, backlog.ActionFail)
	update.Error = req.GetError()
	update.Error = update.StoredError() // truncate now, so that a queued update holds little memory
	switch {
	case err != nil:
	case req.GetPermanent():
		update.Action = backlog.ActionFailPermanently
	case req.GetRelease():
		update.Action = backlog.ActionRelease
	case req.GetRetryAfter() != nil:
		update.Action = backlog.ActionRetryAfter
		update.Duration, err = parseOptionalDuration("retry_after", req.GetRetryAfter(), 0, backlog.MaxTaskDelay)
	}
	return update, err
}

func parseTaskFilter(req *fanfarev1.ListTasksRequest) (backlog.TaskFilter, error) {
	filter := backlog.TaskFilter{Channel: req.GetChannel(), Group: req.GetGroup(), Retrying: req.GetRetrying(), Limit: cmp.Or(int(req.GetPageSize()), defaultListPageSize)}
	for state, value := range taskStateToProto {
		if value == req.GetState() {
			filter.State = state
		}
	}
	after, err := strconv.ParseUint(cmp.Or(req.GetPageToken(), "0"), 10, 63)
	filter.AfterID = int64(after)
	switch {
	case err != nil:
		return filter, &backlog.LimitError{Field: "page_token", Message: "is invalid"}
	case req.GetPageSize() > backlog.MaxListedTasks:
		return filter, &backlog.LimitError{Field: "page_size", Message: fmt.Sprintf("must be 0 to %d", backlog.MaxListedTasks)}
	case filter.State == "" && req.GetState() != fanfarev1.TaskState_TASK_STATE_UNSPECIFIED:
		return filter, &backlog.LimitError{Field: "state", Message: fmt.Sprintf("has unknown value %d", req.GetState())}
	}
	return filter, checkUTF8(textField{"channel", filter.Channel}, textField{"group", filter.Group})
}

var taskStateToProto = map[backlog.TaskState]fanfarev1.TaskState{
	backlog.TaskWaiting:   fanfarev1.TaskState_TASK_STATE_WAITING,
	backlog.TaskRunning:   fanfarev1.TaskState_TASK_STATE_RUNNING,
	backlog.TaskCompleted: fanfarev1.TaskState_TASK_STATE_COMPLETED,
	backlog.TaskDead:      fanfarev1.TaskState_TASK_STATE_DEAD,
	backlog.TaskCanceled:  fanfarev1.TaskState_TASK_STATE_CANCELED,
}

func taskProto(t *backlog.Task) *fanfarev1.Task {
	return &fanfarev1.Task{
		Id:          t.ID,
		Channel:     t.Group.Channel,
		Group:       t.Group.Group,
		Payload:     t.Payload,
		ContentType: t.ContentType,
		Headers:     t.Headers,
		UniqueKey:   t.UniqueKey,
		State:       taskStateToProto[t.State],
		Attempt:     uint32(t.Attempt),
		MaxAttempts: uint32(t.MaxAttempts),
		LastError:   t.LastError,
		Created:     timestampProto(t.Created),
		Due:         timestampProto(t.Due),
		Finished:    timestampProto(t.Finished),
	}
}

func claimProto(c *backlog.Claim) *fanfarev1.TaskClaim {
	return &fanfarev1.TaskClaim{Task: taskProto(&c.Task), LeaseToken: c.LeaseToken}
}

func groupStatsProto(g backlog.GroupStats) *fanfarev1.GroupStats {
	stats := &fanfarev1.GroupStats{
		Channel:         g.Group.Channel,
		Group:           g.Group.Group,
		Waiting:         g.Waiting,
		Running:         g.Running,
		Completed:       g.Completed,
		Dead:            g.Dead,
		Canceled:        g.Canceled,
		Retrying:        g.Retrying,
		OldestWaitingId: g.OldestWaitingID,
	}
	if g.OldestWaitingID != 0 {
		stats.OldestWaitingAge = durationpb.New(g.OldestWaitingAge)
	}
	return stats
}
