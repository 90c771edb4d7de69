//go:build unix

package cli

import (
	"os/exec"
	"syscall"
)

// useProcessGroup makes cmd start in a new process group. As a result, Ctrl-C in the
// terminal does not interrupt cmd, and canceling cmd also signals its descendants. The
// returned function kills the group.
//
// The group's leader is a helper shell that reads from a pipe held open by this process.
// If this process crashes or is killed, the pipe closes and the shell kills the group, so
// cmd is not left running. If the shell cannot be started, cmd itself leads the group.
func useProcessGroup(cmd *exec.Cmd) (kill func()) {
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	leader := exec.Command("/bin/sh", "-c", "trap '' TERM; read line; kill -KILL 0")
	leader.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if _, err := leader.StdinPipe(); err == nil && leader.Start() == nil {
		cmd.SysProcAttr.Pgid = leader.Process.Pid
	} else {
		leader = cmd
	}
	cmd.Cancel = func() error { return syscall.Kill(-leader.Process.Pid, syscall.SIGTERM) }
	return func() {
		if leader.Process != nil {
			_ = syscall.Kill(-leader.Process.Pid, syscall.SIGKILL) // the group may be empty
			_ = leader.Wait()                                      // also closes the pipe
		}
	}
}
