package cli

import (
	"fmt"
	"runtime"
	"runtime/debug"

	"github.com/spf13/cobra"
)

// release is the newest release in CHANGELOG.md.
const release = "0.11.0"

// sourceVersion returns the release and, for a build in a Git clone, the commit, as in
// "v1.2.3+0123abcd.dirty". It takes the results of debug.ReadBuildInfo.
func sourceVersion(build *debug.BuildInfo, ok bool) string {
	if !ok {
		return "v" + release
	}
	if build.Main.Sum != "" { // from "go install PATH@VERSION"
		return build.Main.Version
	}
	var commit, dirty string
	for _, setting := range build.Settings {
		switch {
		case setting.Key == "vcs.revision":
			commit = fmt.Sprintf("+%.8s", setting.Value)
		case setting.Key == "vcs.modified" && setting.Value == "true":
			dirty = ".dirty"
		}
	}
	if commit == "" {
		return "v" + release
	}
	return "v" + release + commit + dirty
}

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
