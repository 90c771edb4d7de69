//go:build !linux

package sse

import (
	"net"
	"time"
)

func setUserTimeout(*net.TCPConn, time.Duration) {}
