//go:build compat

package compat

import (
	"cmp"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// outputPattern matches the README's shortened output, in which … stands for omitted text. It
// ignores whitespace and the values of epochs.
func outputPattern(shown string) string {
	pattern := regexp.QuoteMeta(strings.Join(strings.Fields(shown), ""))
	pattern = regexp.MustCompile(`\d{18,19}`).ReplaceAllString(pattern, `\d+`)
	return "^" + strings.ReplaceAll(pattern, "…", ".*?") + "$"
}

func TestREADME_GRPCTools(t *testing.T) {
	t.Parallel()
	_, address := servicetest.Serve(t, "--store", "sqlite::memory:")
	replacer := strings.NewReplacer("\\\n", "", "127.0.0.1:7420", address,
		"$ grpcurl", "$ "+cmp.Or(os.Getenv("FANFARE_TEST_GRPCURL"), "grpcurl"),
		"$ grpc-health-probe", "$ "+cmp.Or(os.Getenv("FANFARE_TEST_HEALTH_PROBE"), "grpc-health-probe"))
	readme := filepath.Join("..", "..", "README.md")
	examples := strings.Split("\n"+replacer.Replace(guideBlock(t, readme, "$ grpcurl")+guideBlock(t, readme, "$ grpc-health-probe")), "\n$ ")
	require.Len(t, examples, 4)
	publish, subscribe, probe := examples[1], examples[2], examples[3]
	start := func(example string) *servicetest.Process {
		command, _, _ := strings.Cut(example, "\n")
		return servicetest.Launch(t, exec.Command("sh", "-c", "exec "+command))
	}
	awaitShownOutput := func(example string, p *servicetest.Process) {
		_, shown, _ := strings.Cut(example, "\n")
		pattern := regexp.MustCompile(outputPattern(shown))
		testenv.Eventually(t, example, func() bool { return pattern.MatchString(strings.Join(strings.Fields(p.Log()), "")) })
	}

	awaitShownOutput(publish, start(publish))
	subscriber := start(subscribe)
	_, err := subscriber.AwaitOutput(t.Context(), "caughtUp")
	require.NoError(t, err)
	start(publish)
	awaitShownOutput(subscribe, subscriber)
	awaitShownOutput(probe, start(probe))
}
