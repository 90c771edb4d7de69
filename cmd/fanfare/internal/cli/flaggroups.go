package cli

import (
	"fmt"
	"path"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// flagGroup is a section of a command's help.
type flagGroup struct {
	title string
	// patterns are space-separated flag names, in which * matches any text.
	patterns string
}

// serverFlagGroups lists the help sections of serve and edge in display order. A flag belongs
// to the first group that matches it.
var serverFlagGroups = []flagGroup{
	{"Store", "store data-dir schema migrate replicas store-connections listen-store poll-interval backlog"},
	{"Upstream server", "server token-file tls tls-ca-file tls-server-name tls-client-cert-file tls-client-key-file"},
	{"Network", "grpc http http-allowed-origin http-retry drain-delay presence-grace"},
	{"TLS", "tls-*"},
	{"Authentication", "jwt-* http-cookie signed-url-* insecure-*"},
	{"Limit", "*max-* quota-*"},
	{"Task", "*task-*"},
	{"Monitoring", "log-* metrics-* pprof instance"},
	{"Other", "*"},
}

func (g flagGroup) matches(name string) bool {
	return slices.ContainsFunc(strings.Fields(g.patterns), func(pattern string) bool {
		matched, _ := path.Match(pattern, name) // fails only for a malformed pattern
		return matched
	})
}

// printServerUsage is like cobra's default usage function, but groups the flags by topic.
func printServerUsage(cmd *cobra.Command) error {
	text := fmt.Sprintf("Usage:\n  %s\n\nExamples:\n%s\n", cmd.UseLine(), cmd.Example)
	var listed pflag.FlagSet
	for _, group := range serverFlagGroups {
		flags := pflag.NewFlagSet(group.title, pflag.ContinueOnError)
		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			if group.matches(f.Name) && listed.Lookup(f.Name) == nil {
				flags.AddFlag(f)
				listed.AddFlag(f)
			}
		})
		if flags.HasAvailableFlags() {
			text += fmt.Sprintf("\n%s Flags:\n%s", group.title, flags.FlagUsages())
		}
	}
	_, err := fmt.Fprintf(cmd.OutOrStderr(), "%s\nGlobal Flags:\n%s", text, cmd.InheritedFlags().FlagUsages())
	return err
}
