package cli

import (
	"fmt"
	"runtime"

	"github.com/spf13/cobra"
)

func (p *program) versionCommand() *cobra.Command {
	return &cobra.Command{
		Use:     "version",
		Short:   "Print the version",
		Example: "  fanfare version",
		Args:    requireNoArgs,
		RunE:    withFailureExitCode(p.printVersion),
	}
}

func (p *program) printVersion(*cobra.Command, []string) error {
	if _, err := fmt.Fprintf(p.stdout, "fanfare %s %s %s/%s\n", p.version, runtime.Version(), runtime.GOOS, runtime.GOARCH); err != nil {
		return &outputError{err}
	}
	return nil
}
