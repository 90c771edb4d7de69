//go:build e2e

package e2e

import (
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// runSpecificText matches epochs, timestamps and retry delays, which differ between runs.
var runSpecificText = regexp.MustCompile(`[1-9][0-9]{13,18}|[0-9-]{10}T[0-9:.]+Z|retry: [0-9]+`)

func maskRunSpecificText(text string) string {
	return strings.TrimSpace(runSpecificText.ReplaceAllString(text, "*"))
}

// Each "$ curl" command in the HTTP reference must print the lines that follow it.
func TestDocs_CurlExamples(t *testing.T) {
	t.Parallel()
	server, _ := serveInMemory(t)
	urlReplacer := strings.NewReplacer("http://127.0.0.1:7480", httpURL(t, server), "http://localhost:7480", httpURL(t, server))
	exampleCount := 0
	assignment := "" // a NAME=$(curl ...) line that must run in the same shell as the next command
	for _, block := range testenv.ReadDoc(t, "docs/reference/http.md").Blocks("console") {
		for _, example := range strings.Split(strings.ReplaceAll("\n"+block, "\\\n", ""), "\n$ ") {
			line, want, _ := strings.Cut(example, "\n")
			if strings.Contains(line, "=$(curl ") {
				assignment = line + "\n"
			}
			if !strings.HasPrefix(line, "curl ") {
				continue
			}
			exampleCount++
			// An event stream never ends, so wait for the output and then kill curl.
			curl := servicetest.Launch(t, exec.Command("sh", "-c", urlReplacer.Replace(assignment+"exec "+line)))
			assignment = ""
			testenv.Eventually(t, line+" prints:\n"+want, func() bool { return maskRunSpecificText(curl.Stdout.String()) == maskRunSpecificText(want) })
			curl.Kill()
		}
	}
	require.GreaterOrEqual(t, exampleCount, 2)
}
