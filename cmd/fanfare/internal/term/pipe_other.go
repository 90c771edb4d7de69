//go:build !unix

package term

import "io"

// WatchPipe does nothing on this platform. The next write reports the closed pipe.
func WatchPipe(_ io.Writer, _ func()) (stop func()) { return func() {} }
