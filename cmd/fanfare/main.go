// Command fanfare runs a Fanfare server and provides a command-line client for it. Run
// "fanfare --help" or see docs/reference/cli.md.
package main

import (
	"os"

	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/cli"
)

// version is set by release builds with -ldflags "-X main.version=...".
var version string

func main() { os.Exit(cli.Main(version)) }
