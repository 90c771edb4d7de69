//go:build unix

package cli

import (
	"os/exec"
	"syscall"
)

// useProcessGroup makes cmd start in a new process group, so that Ctrl-C does not reach it
// and cancellation reaches its descendants. The returned function kills the group.
//
// The group's leader is a shell that kills the group when its input closes. Commands thus
// do not outlive a worker that crashes or is killed. Without a shell, cmd is the leader.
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
