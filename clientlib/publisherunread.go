package clientlib

import (
	"container/list"
	"fmt"
)

// maxUnreadErrors limits the errors that a publisher keeps for a caller who never reads them.
const maxUnreadErrors = 1000

// unreadFailures tracks a publisher's failed frames whose errors [Pending.Wait] has not returned.
// Close and the log report them, because a caller who drops each Pending has no other way to know.
type unreadFailures struct {
	total int
	// errors holds the errors of the newest unread failures, oldest first.
	errors list.List
	// current and previous count the unread failures of the last two periods, which are not logged
	// yet. A failure stays unlogged for a whole period, so that its caller has time to call Wait.
	current, previous *int
}

func newUnreadFailures() *unreadFailures {
	return &unreadFailures{current: new(0), previous: new(0)}
}

// add records a failure. The caller must call markRead at most once.
func (u *unreadFailures) add(stream Stream, err error) (markRead func()) {
	// The frame may have failed because its stream's name is huge.
	period, element := u.current, u.errors.PushBack(fmt.Errorf("stream %.600s: %w", stream, err))
	if u.errors.Len() > maxUnreadErrors {
		u.errors.Remove(u.errors.Front())
	}
	u.total++
	*period++
	return func() {
		u.total--
		*period--
		u.errors.Remove(element) // does nothing if the limit has removed it
	}
}

// endPeriod starts a new period, and reports whether the previous one has unread failures.
func (u *unreadFailures) endPeriod() (overdue bool) {
	overdue = *u.previous > 0
	u.previous, u.current = u.current, new(0)
	return overdue
}

// err describes the unread failures. It returns nil if there are none.
func (u *unreadFailures) err() error {
	if u.total == 0 {
		return nil
	}
	err := fmt.Errorf("%d of the publisher's frames failed, and Pending.Wait has not returned their errors", u.total)
	if newest := u.errors.Back(); newest != nil {
		return fmt.Errorf("%w; the latest is for %w", err, newest.Value.(error))
	}
	return err
}
