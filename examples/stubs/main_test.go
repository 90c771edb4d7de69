//go:build e2e

// Package stubs tests the example programs against real servers.
package stubs

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { os.Exit(browsertest.Run(postgresMain{m})) }

type postgresMain struct{ m *testing.M }

func (p postgresMain) Run() int { return pgtest.Run(p.m) }

// project is a temporary copy of the example, in which a test can shorten timeouts.
type project struct {
	t   *testing.T
	dir string
}

func newProject(t *testing.T) project {
	p := project{t, t.TempDir()}
	require.NoError(t, os.CopyFS(p.dir, os.DirFS(".")))
	p.setToken("unused")
	return p
}

// replace edits one of the project's files. The old text must occur exactly once.
func (p project) replace(file, old, replacement string) {
	p.t.Helper()
	path := filepath.Join(p.dir, file)
	text, err := os.ReadFile(path)
	require.NoError(p.t, err)
	require.Equal(p.t, 1, strings.Count(string(text), old), "occurrences of %q in %s", old, file)
	require.NoError(p.t, os.WriteFile(path, []byte(strings.Replace(string(text), old, replacement, 1)), 0o600))
}

func (p project) setToken(token string) {
	path := filepath.Join(p.dir, "token")
	require.NoError(p.t, os.WriteFile(path+".new", []byte(token), 0o600))
	require.NoError(p.t, os.Rename(path+".new", path))
}

// authFlags returns the flags of a server that accepts the tokens of issueToken.
func (p project) authFlags() []string {
	secret := filepath.Join(p.dir, "secret")
	require.NoError(p.t, os.WriteFile(secret, []byte(strings.Repeat("s", 32)), 0o600))
	return []string{"--jwt-secret-file", secret, "--jwt-leeway", "1ms"}
}

// issueToken runs "fanfare token". Call authFlags first.
func (p project) issueToken(flags ...string) string {
	token, err := servicetest.Command(p.t, append([]string{"token", "--jwt-secret-file", filepath.Join(p.dir, "secret")}, flags...)...).Output()
	require.NoError(p.t, err)
	return strings.TrimSpace(string(token))
}

// start runs a program against the server at address, until the test ends.
func (p project) start(address, program string, args ...string) *servicetest.Process {
	python := os.Getenv("FANFARE_TEST_GRPCIO_TOOLS")
	require.NotEmpty(p.t, python, "FANFARE_TEST_GRPCIO_TOOLS is not set; run make test-stubs")
	cmd := exec.Command(python, append([]string{"-u", program}, args...)...)
	cmd.Dir = p.dir
	cmd.Env = []string{"FANFARE_SERVER=" + address, "FANFARE_TOKEN_FILE=token", "PYTHONPATH=" + filepath.Join(testenv.Root(p.t), "gen/python")}
	return servicetest.Launch(p.t, cmd)
}

// awaitOutput returns the first match of pattern in the output of p, followed by its groups.
func awaitOutput(t *testing.T, p *servicetest.Process, pattern string) []string {
	t.Helper()
	match, err := p.AwaitOutput(t.Context(), pattern)
	require.NoError(t, err)
	return match
}
