package dev_test

import (
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// dryRun prints the commands of targets in a copy of the makefiles. The copy has no scripts, so
// a regression cannot delete anything.
func dryRun(t *testing.T, dirName string, args ...string) (string, error) {
	t.Helper()
	dir := filepath.Join(t.TempDir(), dirName)
	const packages = "deploy/dev/packages"
	require.NoError(t, os.CopyFS(filepath.Join(dir, packages), os.DirFS(filepath.Join(testenv.Root(t), packages))))
	for _, name := range []string{"Makefile", "deploy/dev/tools.mk"} {
		text, err := os.ReadFile(filepath.Join(testenv.Root(t), name))
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), text, 0o600))
	}
	cmd := exec.Command("make", append([]string{"--dry-run", "VERSION=test"}, args...)...)
	cmd.Dir, cmd.Env = dir, []string{"PATH=" + os.Getenv("PATH")}
	output, err := cmd.CombinedOutput()
	return string(output), err
}

func TestMake_SpecialCharactersInPath(t *testing.T) {
	testenv.Integration(t)
	portable := []string{"help", "build", "run", "test", "test-unit", "orders", "approvals", "docs", "clean"}
	want, err := dryRun(t, "fanfare", portable...)
	require.NoError(t, err, want)
	requireRefusal := func(dir string, targets ...string) {
		output, err := dryRun(t, dir, targets...)
		require.Error(t, err, dir)
		require.Regexp(t, `^[^\n]*unsupported checkout path[^\n]*\n$`, output, dir)
	}
	for _, character := range " \t'\"`$#%:;*?[(),=&|" {
		dir := "fanfare" + string(character) + "copy"
		output, err := dryRun(t, dir, portable...)
		require.NoError(t, err, output)
		require.Equal(t, want, output, dir)
		requireRefusal(dir, "build", "lint-go")
	}
	requireRefusal(`fanfare\copy`, "build")

	output, err := dryRun(t, "josé/fanfare_v1.0-rc+1@2", "lint-go")
	require.NoError(t, err, output)
}

func TestMake_GeneratesOnlyInCheckout(t *testing.T) {
	testenv.Integration(t)
	output, err := dryRun(t, "fanfare", "generate", "OUT=/elsewhere")
	require.NoError(t, err, output)
	require.NotContains(t, output, "/elsewhere")
}

// scriptCommand runs a script with package managers that succeed and install nothing.
func scriptCommand(t *testing.T, script string, args ...string) *exec.Cmd {
	t.Helper()
	testenv.Integration(t)
	if runtime.GOOS != "linux" {
		t.Skip("the scripts need Linux")
	}
	stubs := t.TempDir()
	for _, name := range []string{"apt-get", "dpkg"} {
		require.NoError(t, os.WriteFile(filepath.Join(stubs, name), []byte("#!/bin/sh\n"), 0o700))
	}
	cmd := exec.Command(filepath.Join(testenv.Root(t), script), args...)
	cmd.Env = []string{"PATH=" + stubs + ":" + os.Getenv("PATH")}
	return cmd
}

func TestScripts_RefuseDirectoryWithOtherFiles(t *testing.T) {
	for _, script := range []string{"deploy/dev/debian.sh", "clientlib/python/install-agent.sh", "clientlib/typescript/install-agent.sh"} {
		t.Run(script, func(t *testing.T) {
			dir := t.TempDir()
			require.NoError(t, os.Mkdir(filepath.Join(dir, "project"), 0o700))
			output, err := scriptCommand(t, script, dir, "package").CombinedOutput()
			names, _ := fs.Glob(os.DirFS(dir), "*")
			require.Equal(t, []string{"project"}, names)
			require.Error(t, err)
			require.Contains(t, string(output), "is not empty")
		})
	}
}

func TestDebian_CreatesAndReusesDirectory(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "my tools", "package")
	for range 2 {
		output, err := scriptCommand(t, "deploy/dev/debian.sh", dir, "package").CombinedOutput()
		require.NoError(t, err, "%s", output)
		require.FileExists(t, filepath.Join(dir, "run"))
	}
}
