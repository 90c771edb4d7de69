package clientlib_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// The program in the package documentation must run, need no import besides clientlib and the
// standard library, and link no driver or telemetry.
func TestFrontPageProgram(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	doc, err := os.ReadFile("doc.go")
	require.NoError(t, err)
	program := regexp.MustCompile(`(?ms)^package main$.*?^}$`).FindString(regexp.MustCompile(`(?m)^//\t?`).ReplaceAllString(string(doc), ""))
	require.NotEmpty(t, program)

	address := servicetest.Start(t, clienttest.MemoryStore).Addr
	source := filepath.Join(t.TempDir(), "main.go")
	require.NoError(t, os.WriteFile(source, []byte(strings.Replace(program, "127.0.0.1:7420", address, 1)), 0o600))
	goCommand := func(args ...string) string {
		out, err := exec.Command("go", append(args, source)...).CombinedOutput()
		require.NoError(t, err, "%s", out)
		return string(out)
	}
	// Only paths outside the standard library contain a dot.
	require.Equal(t, []string{"github.com/fanfare-io/fanfare/clientlib"},
		regexp.MustCompile(`\S+\.\S+`).FindAllString(goCommand("list", "-f", `{{join .Imports " "}}`), -1))
	require.NotRegexp(t, "pgx|sqlite|opentelemetry", goCommand("list", "-deps"))

	binary := filepath.Join(t.TempDir(), "program")
	goCommand("build", "-ldflags=-s -w", "-o", binary)
	process := servicetest.Launch(t, exec.Command(binary))
	_, err = process.AwaitOutput(clienttest.Context(t), `\d+-1 hello\n`)
	require.NoError(t, err)
	_, err = clienttest.New(t, address).SealStream(t.Context(), clientlib.Stream{Channel: "chat/messages", Scope: "lobby"})
	require.NoError(t, err)
	require.NoError(t, process.AwaitExit(clienttest.Context(t)))
}
