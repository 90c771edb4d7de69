package cli

import (
	"os/exec"
	"syscall"
)

// useProcessGroup makes cmd start in a new process group, so that Ctrl-C does not reach it.
// Windows cannot kill a process group, so cancellation kills only cmd, and the returned
// function does nothing.
func useProcessGroup(cmd *exec.Cmd) (kill func()) {
	cmd.SysProcAttr = &syscall.SysProcAttr{CreationFlags: syscall.CREATE_NEW_PROCESS_GROUP}
	return func() {}
}
