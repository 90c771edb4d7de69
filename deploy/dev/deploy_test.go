//go:build deploy

// Package dev_test validates each deployment file with the matching tool, such as
// goreleaser or systemd-analyze, and runs the commands in those files against the real
// binary. The tests need Linux. Only those with the build tag "containers" need a container engine.
package dev_test

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const jwtSecret = "0123456789abcdef0123456789abcdef"

// TestMain runs the tests in deploy/, which holds the files that they check.
func TestMain(m *testing.M) {
	if err := os.Chdir(".."); err != nil {
		panic(err)
	}
	os.Exit(pgtest.Run(m))
}

// run returns the standard output of a command that must succeed.
func run(t *testing.T, cmd *exec.Cmd) string {
	t.Helper()
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	require.NoError(t, err, "%s\n%s%s", cmd, out, &stderr)
	return strings.TrimSpace(string(out))
}

func readFile(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(name)
	require.NoError(t, err)
	return string(text)
}

func writeFile(t *testing.T, name, text string) string {
	t.Helper()
	require.NoError(t, os.MkdirAll(filepath.Dir(name), 0o700))
	require.NoError(t, os.WriteFile(name, []byte(text), 0o600))
	return name
}

// directiveValue finds the last line of text that starts with prefix and returns the part
// after the prefix.
func directiveValue(t *testing.T, text, prefix string) string {
	t.Helper()
	matches := regexp.MustCompile(`(?m)^`+prefix+`(.*)$`).FindAllStringSubmatch(text, -1)
	require.NotEmpty(t, matches, prefix)
	return matches[len(matches)-1][1]
}

// httpGet returns the body of a response, and whether its status is 200.
func httpGet(url string) (string, bool) {
	response, err := (&http.Client{Timeout: testenv.Timeout}).Get(url)
	if err != nil {
		return "", false
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	return string(body), err == nil && response.StatusCode == http.StatusOK
}

// stopAndCheckLog drains a server and checks that it recognized every FANFARE_
// environment variable.
func stopAndCheckLog(t *testing.T, server *servicetest.Process) {
	t.Helper()
	require.NoError(t, server.Signal(syscall.SIGTERM))
	require.NoError(t, server.AwaitExit(t.Context()))
	require.NotContains(t, server.Log(), "unknown environment variables")
}

// container simulates a container by running fanfare as a local process with the
// Dockerfile's environment variables. A loopback address replaces the container's
// network, and a temporary directory replaces its file system.
type container struct {
	t        *testing.T
	ip, root string
	env      []string
}

func newContainer(t *testing.T) *container {
	ip := testenv.FreeIP(t)
	env := strings.Fields(directiveValue(t, readFile(t, "Dockerfile"), "ENV "))
	return &container{t: t, ip: ip, root: t.TempDir(), env: append(env, "FANFARE_SERVER="+ip+":7420")}
}

func (c *container) command(args ...string) *exec.Cmd {
	containerToHost := strings.NewReplacer("0.0.0.0", c.ip, "/var/lib", c.root+"/var/lib", "/etc/", c.root+"/etc/", "/run/secrets", c.root+"/run/secrets")
	cmd := servicetest.Command(c.t)
	for _, arg := range args {
		cmd.Args = append(cmd.Args, containerToHost.Replace(arg))
	}
	for _, variable := range c.env {
		cmd.Env = append(cmd.Env, containerToHost.Replace(variable))
	}
	return cmd
}

// retryCommand repeats a command until it succeeds.
func (c *container) retryCommand(args ...string) {
	c.t.Helper()
	testenv.Eventually(c.t, strings.Join(args, " "), func() bool { return c.command(args...).Run() == nil })
}

func TestDockerfile(t *testing.T) {
	t.Parallel()
	dockerfile, buildContext, c := readFile(t, "Dockerfile"), t.TempDir(), newContainer(t)
	// Recreate the Docker build context from the paths that .dockerignore includes with "!".
	for _, line := range strings.Split(readFile(t, "../.dockerignore"), "\n") {
		if name, ok := strings.CutPrefix(line, "!"); ok {
			require.NoError(t, os.MkdirAll(filepath.Dir(filepath.Join(buildContext, name)), 0o700))
			require.NoError(t, os.Symlink(filepath.Join(testenv.Root(t), name), filepath.Join(buildContext, name)))
		}
	}
	build := exec.Command("sh", "-c", strings.ReplaceAll(directiveValue(t, dockerfile, "RUN "), "/out", c.root))
	build.Dir, build.Env = buildContext, append(os.Environ(), "VERSION=v1.2.3")
	run(t, build)
	require.Contains(t, run(t, exec.Command(c.root+"/fanfare", "version")), "v1.2.3")

	serve := c.command(strings.Trim(directiveValue(t, dockerfile, "CMD "), `["]`))
	serve.Path = c.root + "/fanfare"
	server := servicetest.Launch(t, serve)
	c.retryCommand("health")
	require.FileExists(t, c.root+"/var/lib/fanfare/fanfare.db")
	stopAndCheckLog(t, server)
}

func TestGoReleaser(t *testing.T) {
	t.Chdir("..")
	binary := filepath.Join(t.TempDir(), "fanfare")
	run(t, exec.Command("goreleaser", "check"))
	run(t, exec.Command("goreleaser", "build", "--snapshot", "--clean", "--single-target", "--output", binary))
	require.Contains(t, run(t, exec.Command(binary, "version")), "SNAPSHOT")
}

func TestSystemd(t *testing.T) {
	t.Parallel()
	socket, database := servicetest.SocketPath(t), pgtest.NewDatabase(t)
	unit := strings.NewReplacer("/usr/local/bin/fanfare", testenv.Build(t, "cmd/fanfare"), "/run/fanfare/fanfare.sock", socket).
		Replace(readFile(t, "systemd/fanfare-hub.service"))
	out, err := exec.Command("systemd-analyze", "verify", writeFile(t, t.TempDir()+"/fanfare-hub.service", unit)).CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.NotContains(t, string(out), "fanfare-hub", "systemd reported a warning")

	launch := func(directive, envVar string) *servicetest.Process {
		cmd := exec.Command("sh", "-c", "exec "+directiveValue(t, unit, directive))
		cmd.Env = []string{envVar}
		return servicetest.Launch(t, cmd)
	}
	start := func() (*servicetest.Process, error) {
		hub := launch("ExecStart=", "FANFARE_STORE="+database)
		return hub, launch("ExecStartPost=", fmt.Sprint("MAINPID=", hub.PID())).AwaitExit(t.Context())
	}
	_, err = start()
	require.ErrorAs(t, err, new(*exec.ExitError), "the unit must fail without a schema")

	run(t, servicetest.Command(t, "migrate", "--store", database))
	hub, err := start()
	require.NoError(t, err)
	run(t, servicetest.Command(t, "publish", "news", "sport", "--data", "hello", "--server", "unix://"+socket))
	stopAndCheckLog(t, hub)
}
