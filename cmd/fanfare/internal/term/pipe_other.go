//go:build !unix

package term

import "io"

// WatchPipe does nothing on this platform. On Unix it detects that the reading end of a
// pipe has been closed. Here the program finds out only when its next write fails.
func WatchPipe(_ io.Writer, _ func()) (stop func()) { return func() {} }

// PipeClosed always returns false on this platform.
func PipeClosed(io.Writer) bool { return false }
