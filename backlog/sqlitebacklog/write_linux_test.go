package sqlitebacklog

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

// A role is a function that the test binary runs when it is started as a child process.
var (
	_ = registerChildRole("mount", mountSmallTmpfs)
	_ = registerChildRole("full disk", checkFullTmpfs)
)

// This test is skipped if the user is not allowed to mount a tmpfs. TestStore_FileSizeLimit
// and TestStore_DiskFull cover the same error paths and need no such permission.
func TestStore_FullFileSystem(t *testing.T) {
	skipUnlessMountable(t)
	output, failed := runChild(t, childInMountNamespace(t, "full disk"))
	require.False(t, failed, output)
}

func childInMountNamespace(t *testing.T, role string) *exec.Cmd {
	c := childCommand(t, role, realTempDir(t))
	c.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNS}
	if os.Geteuid() != 0 {
		c.SysProcAttr.Cloneflags |= syscall.CLONE_NEWUSER
		c.SysProcAttr.UidMappings = []syscall.SysProcIDMap{{ContainerID: 0, HostID: os.Geteuid(), Size: 1}}
		c.SysProcAttr.GidMappings = []syscall.SysProcIDMap{{ContainerID: 0, HostID: os.Getegid(), Size: 1}}
	}
	return c
}

func skipUnlessMountable(t *testing.T) {
	if childInMountNamespace(t, "mount").Run() != nil {
		t.Skip("cannot mount a tmpfs")
	}
}

// mountSmallTmpfs mounts a private 2 MiB tmpfs.
func mountSmallTmpfs(dir string) error { return mountTmpfs(dir, 2<<20) }

func mountTmpfs(dir string, bytes int) error {
	if err := syscall.Mount("none", "/", "", syscall.MS_REC|syscall.MS_PRIVATE, ""); err != nil {
		return err
	}
	return syscall.Mount("none", dir, "tmpfs", 0, fmt.Sprint("size=", bytes))
}

// checkFullTmpfs runs in a child process. It verifies the errors that a store returns
// when its file system is full.
func checkFullTmpfs(dir string) error {
	if err := mountSmallTmpfs(dir); err != nil {
		return err
	}
	d := disk{path: filepath.Join(dir, "fanfare.db"), wantErr: backlog.ErrDiskFull}
	d.setFreeSpace = func(bytes int64) error { return setFreeSpace(filepath.Join(dir, "filler"), bytes) }
	d.checkWhenFull = func() error {
		newPath := filepath.Join(dir, "other.db")
		_, err := Open(context.Background(), Config{Path: newPath})
		if err == nil || !strings.Contains(err.Error(), strconv.Quote(newPath)) || !strings.Contains(err.Error(), "full") || !strings.Contains(err.Error(), "free some space") {
			return fmt.Errorf("open a new database: want a disk-full error with the path and a remedy, got: %w", err)
		}
		return nil
	}
	return d.checkFillAndRecover()
}

// setFreeSpace fills the file system by writing to fillerPath, then truncates that file
// to free the given number of bytes.
func setFreeSpace(fillerPath string, bytes int64) error {
	file, err := os.Create(fillerPath)
	if err != nil {
		return err
	}
	defer file.Close()
	size := int64(0)
	for block := make([]byte, 4096); err == nil; size += int64(len(block)) {
		_, err = file.Write(block)
	}
	if !errors.Is(err, syscall.ENOSPC) {
		return err
	}
	return file.Truncate(max(size-bytes, 0))
}
