//go:build !linux

package sse

import (
	"net"
	"time"
)

// setUserTimeout does nothing, because TCP_USER_TIMEOUT is specific to Linux.
func setUserTimeout(*net.TCPConn, time.Duration) {}
