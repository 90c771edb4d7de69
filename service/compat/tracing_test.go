//go:build compat

package compat

import (
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Each example in the tracing guide prints the publisher's trace ID and the subscriber's
// trace ID. The two IDs must be equal and nonzero.
func TestTracing_GuideExamples(t *testing.T) {
	t.Parallel()
	root := testenv.Root(t)
	_, address := servicetest.Serve(t, "--store", "sqlite::memory:")
	guide := testenv.ReadDoc(t, "docs/operations/tracing.md")
	// Each shell script runs the example that it receives on standard input. The script
	// starts in an empty directory, and $0 is the directory of the client library.
	for language, script := range map[string]string{
		"python": `FANFARE_TEST_PYTHON="${FANFARE_TEST_COMPAT_PACKAGES:?}/bin/python" "$0/python.sh" -`,
		"typescript": `"$0/setup.sh" </dev/null; mkdir -p node_modules/@fanfare; ln -s "$0" node_modules/@fanfare/client
			ln -s "${FANFARE_TEST_COMPAT_PACKAGES:?}/node_modules/@opentelemetry" node_modules; node --input-type=module`,
	} {
		example := guide.Block(t, language, "")
		cmd := exec.Command("sh", "-ec", script, filepath.Join(root, "clientlib", language))
		cmd.Dir, cmd.Stdin = t.TempDir(), strings.NewReader(strings.ReplaceAll(example, "127.0.0.1:7420", address))
		traceIDs := regexp.MustCompile(`(?m)^[0-9a-f]{32}$`).FindAllString(mustRunCommand(t, cmd), -1)
		require.Len(t, traceIDs, 2, language)
		require.NotEqual(t, strings.Repeat("0", 32), traceIDs[0], language)
		require.Equal(t, traceIDs[0], traceIDs[1], language)
	}
}
