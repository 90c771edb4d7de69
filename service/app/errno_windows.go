package app

import "golang.org/x/sys/windows"

// Windows sockets have error numbers of their own, which do not match those of package syscall.
const (
	errAddressInUse      = windows.WSAEADDRINUSE
	errConnectionRefused = windows.WSAECONNREFUSED
)
