// Package wait has the two functions with which background loops pause and wake each other.
//
// This package is not part of the supported Go API and may change in any release.
package wait

import (
	"context"
	"time"
)

// Sleep waits for d. It returns false if ctx ends first.
func Sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}

// Signal wakes the receiver of c without blocking. The channel must have a capacity of one,
// so that signals coalesce while the receiver is busy and none is lost.
func Signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
