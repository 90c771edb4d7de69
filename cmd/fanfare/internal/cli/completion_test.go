package cli

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// complete returns the suggestions for the last word of line, followed by cobra's
// directive to the shell, which is one of:
//   - ":0": complete file names
//   - ":4": do not complete file names
//   - ":6": do not complete file names, and do not add a trailing space
//   - ":16": complete directory names
func (sh shell) complete(line string) string {
	sh.t.Helper()
	return oneLine(sh.mustRun("__completeNoDesc", strings.Split(line, " ")...))
}

func TestCompletion_NamesFromServer(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	// Only the first three channels should be suggested. The other names have a special
	// meaning to the shell or to cobra.
	for _, channel := range []string{"orders", "chat/x", "urn:x", "$(touch x)", "`id`", "a;b", "--lines", "_activeHelp_"} {
		s.mustRun("publish --", channel, "1")
	}
	for _, scope := range []string{"é-2", "", "a b"} {
		s.mustRun("publish orders", scope)
	}
	s.mustRun("policy set metrics/ --prefix --backlog 1")
	pagingServer := startFake(t, listStreamsHandler("b", "a\x1b[31m", "a"))
	for line, want := range map[string]string{
		"publish ":            "chat/x orders urn:x :4",
		"streams --channel ":  "chat/x orders urn:x :4",
		"subscribe orders ":   "1 é-2 :4",
		"subscribe orders 1 ": ":4",
		"policy set ":         "chat/x metrics/ orders urn:x :4",
		"policy get c ":       ":4",
		"close --server " + pagingServer.address + " ": "a b :4",
	} {
		// On a busy machine, completion can time out and return only some of the suggestions,
		// so retry until the result is complete.
		var got string
		testenv.Eventually(t, "all suggestions for: "+line, func() bool {
			got = s.complete(line)
			return len(got) >= len(want)
		})
		require.Equal(t, want, got, line)
	}
}

func TestCompletion_UnavailableServer(t *testing.T) {
	t.Parallel()
	for _, address := range []string{deadAddress, startFake(t, (*fakeCall).hang).address, "http://x", ""} {
		require.Equal(t, ":4", newShell(t).complete("publish --server "+address+" "))
	}
}

func TestCompletion_StaticValues(t *testing.T) {
	t.Parallel()
	sh := newShell(t)
	for line, want := range map[string]string{
		"subscribe c s --from ":            "oldest live :4",
		"streams --color ":                 "auto always never :4",
		"policy set c --stream-retention ": "24h 7d 30d inherit :4",
		"publish c s --data ":              ":4",
		"publish c s --file ":              ":0",
		"serve --data-dir ":                ":16",
		"serve --store ":                   "sqlite: postgres:// :6",
		"serve ":                           ":4",
		"health ":                          "liveness stable fanfare.v1.FanfareService :4",
		"policy g":                         "get :4",
		"completion b":                     "bash :4",
		"bench unknown ":                   ":4",
	} {
		require.Equal(t, want, sh.complete(line), line)
	}
	require.Contains(t, sh.complete("bench "), "storm")
}

func TestCompletion_CoversEveryFlag(t *testing.T) {
	t.Parallel()
	var names []string
	eachCommand(newRoot(), func(c *cobra.Command) {
		c.NonInheritedFlags().VisitAll(func(f *pflag.Flag) {
			names = append(names, f.Name)
			_, registered := c.GetFlagCompletionFunc(f.Name)
			require.True(t, registered || slices.Contains(fileFlags, f.Name), "%s --%s has no completion", c.CommandPath(), f.Name)
		})
	})
	require.Subset(t, names, slices.Concat(prefixFlags, fileFlags, directoryFlags, slices.Collect(maps.Keys(flagValues))),
		"completion is configured for a flag that does not exist")
}
