package backlog

import (
	"cmp"
	"fmt"
	"strings"
	"time"
	"unicode/utf8"
)

// Validate checks a group's name. The error is a *LimitError.
func (n GroupName) Validate() error {
	return cmp.Or(checkRequiredName("channel", n.Channel, MaxChannelBytes), checkUnreserved("channel", n.Channel), checkRequiredName("group", n.Group, MaxGroupBytes))
}

// Validate checks a task against every limit, using maxFrameBytes as the payload limit
// (0 means DefaultMaxFrameBytes). The error is a *LimitError.
func (t *NewTask) Validate(maxFrameBytes int) error {
	if t.ReleaseKeyOnClaim && t.UniqueKey == "" {
		return &LimitError{"release_key_on_claim", "requires a unique key"}
	}
	content := t.publication()
	return cmp.Or(
		t.Group.Validate(),
		content.Validate(maxFrameBytes),
		checkRange("delay", t.Delay, 0, MaxTaskDelay),
		checkRange("max_attempts", cmp.Or(t.MaxAttempts, DefaultMaxAttempts), 1, MaxAttempts),
		checkName("unique_key", t.UniqueKey, MaxUniqueKeyBytes),
	)
}

// publication converts t to a Publication, so that tasks can reuse the validation and size
// calculation for frames.
func (t *NewTask) publication() Publication {
	return Publication{Stream: StreamName{Channel: t.Group.Channel}, Payload: t.Payload, ContentType: t.ContentType, Headers: t.Headers, IdempotencyKey: t.IdempotencyKey}
}

// Size returns the size of t in bytes, as used for batch and queue limits.
func (t *NewTask) Size() int {
	content := t.publication()
	return content.Size() + len(t.Group.Group) + len(t.UniqueKey)
}

// Validate checks an update. The error is a *LimitError.
func (u *ClaimUpdate) Validate() error {
	var err error
	switch u.Action {
	case ActionComplete, ActionFail, ActionFailPermanently, ActionRelease:
	case ActionExtend:
		err = ValidateLease(u.Duration)
	case ActionRetryAfter:
		err = checkRange("retry_after", u.Duration, 0, MaxTaskDelay)
	default:
		err = &LimitError{"action", fmt.Sprintf("has the unknown value %q", u.Action)}
	}
	return cmp.Or(ValidateTaskID(u.ID), u.Group.Validate(), checkRequiredName("lease_token", u.LeaseToken, MaxLeaseTokenBytes), err)
}

// StoredError returns a copy of u.Error in its stored form: valid UTF-8 without NUL, cut
// at a character boundary to at most MaxTaskErrorBytes.
func (u *ClaimUpdate) StoredError() string {
	var text strings.Builder
	for _, r := range u.Error { // Invalid bytes decode as U+FFFD.
		r = cmp.Or(r, utf8.RuneError) // Replace NUL with U+FFFD too.
		if text.Len()+utf8.RuneLen(r) > MaxTaskErrorBytes {
			break
		}
		text.WriteRune(r)
	}
	return text.String()
}

// Validate checks a filter. The error is a *LimitError.
func (f TaskFilter) Validate() error {
	switch f.State {
	case "", TaskWaiting, TaskRunning, TaskCompleted, TaskDead, TaskCanceled:
	default:
		return &LimitError{"state", fmt.Sprintf("must be waiting, running, completed, dead or canceled, got %q", f.State)}
	}
	return cmp.Or(
		checkName("channel", f.Channel, MaxChannelBytes),
		checkName("group", f.Group, MaxGroupBytes),
		checkRange("page_size", f.Limit, 1, MaxListedTasks),
	)
}

// ValidateTaskID checks that a task ID is positive. The error is a *LimitError.
func ValidateTaskID(id int64) error {
	if id < 1 {
		return &LimitError{"task_id", fmt.Sprintf("must be positive, got %d", id)}
	}
	return nil
}

// ValidateLease checks that a lease is between MinLease and MaxLease. The error is a
// *LimitError.
func ValidateLease(lease time.Duration) error {
	return checkRange("lease", lease, MinLease, MaxLease)
}

// ValidateClaimTasks checks the arguments of ClaimTasks. The error is a *LimitError.
func ValidateClaimTasks(group GroupName, limit int, lease time.Duration) error {
	return cmp.Or(group.Validate(), checkRange("limit", limit, 1, MaxClaimTasks), ValidateLease(lease))
}

// ValidateListGroups checks the arguments of ListGroups. The error is a *LimitError.
func ValidateListGroups(channel string, after GroupName, limit int) error {
	return cmp.Or(
		TaskFilter{Channel: channel, Limit: limit}.Validate(),
		checkName("page_token", after.Channel, MaxChannelBytes),
		checkName("page_token", after.Group, MaxGroupBytes),
	)
}

func checkRequiredName(field, s string, maxBytes int) error {
	if s == "" {
		return &LimitError{field, "must not be empty"}
	}
	return checkName(field, s, maxBytes)
}

func checkRange[T int | time.Duration](field string, value, low, high T) error {
	if value < low || value > high {
		return &LimitError{field, fmt.Sprintf("must be %v to %v, got %v", low, high, value)}
	}
	return nil
}
