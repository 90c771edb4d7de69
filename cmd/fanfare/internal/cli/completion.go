package cli

import (
	"context"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/app"
)

const (
	// completionTimeout bounds the wait for names from a server. Names received by then
	// are still offered.
	completionTimeout = time.Second
	// maxCompletionPages bounds the ListStreams calls for one completion.
	maxCompletionPages = 10
)

// flagValues are the suggested values of flags. Unlisted flags get no suggestions,
// unless they name a file or directory.
var flagValues = map[string][]cobra.Completion{
	"color":            {"auto", "always", "never"},
	"from":             {"oldest", "live"},
	"content-type":     {"application/json", "text/plain", "application/octet-stream"},
	"state":            {"waiting", "running", "completed", "dead", "canceled"},
	"migrate":          {"auto", "off"},
	"log-level":        {"debug", "info", "warn", "error"},
	"log-format":       {"text", "json"},
	"retention-age":    {"24h", "7d", "30d", keywordAny, keywordInherit},
	"stream-retention": {"24h", "7d", "30d", keywordInherit},
	"http":             {"127.0.0.1:7480", "off"},
	"grpc":             {defaultAddress, app.UnixPrefix + "/"},
	"server":           {defaultAddress, app.UnixPrefix + "/"},
	"store":            {"sqlite:", "postgres://"},
}

// prefixFlags are flags whose suggestions may be only the start of a value, such as
// "postgres://", so the shell must not append a space.
var prefixFlags = []string{"grpc", "server", "store"}

// Flags for which the shell suggests file or directory paths.
var (
	fileFlags = []string{
		"file", tokenFileFlag, "jwt-secret-file", "jwt-public-key-file", "jwt-rules-file", "signed-url-key-file",
		"tls-cert-file", "tls-key-file", "tls-client-ca-file", "tls-ca-file", "tls-client-cert-file", "tls-client-key-file",
	}
	directoryFlags = []string{"data-dir"}
)

// addCompletion sets up argument and flag completion for all commands.
func (p *program) addCompletion(root *cobra.Command) {
	for _, command := range root.Commands() {
		switch command.Name() {
		case "publish", "subscribe", "presence", "seal", "close":
			command.ValidArgsFunction = p.completeStream
		case "health":
			command.ValidArgsFunction = cobra.FixedCompletions([]cobra.Completion{"liveness", "stable", fanfarev1.FanfareService_ServiceDesc.ServiceName}, cobra.ShellCompDirectiveNoFileComp)
		case "policy":
			for _, c := range command.Commands() {
				if c.Name() != "list" {
					c.ValidArgsFunction = p.completePolicy
				}
			}
		case "completion":
			setCompletionHelp(command)
		case "help":
			command.Example = "  fanfare help publish\n  fanfare help policy set"
		}
	}
	eachCommand(root, p.addFlagCompletion)
}

// addFlagCompletion registers completion for cmd's flags and turns off the shell's default
// of offering file names.
func (p *program) addFlagCompletion(cmd *cobra.Command) {
	if cmd.ValidArgsFunction == nil && cmd.ValidArgs == nil && !cmd.HasSubCommands() {
		cmd.ValidArgsFunction = cobra.NoFileCompletions
	}
	register := func(f *pflag.Flag) {
		if _, registered := cmd.GetFlagCompletionFunc(f.Name); registered || slices.Contains(fileFlags, f.Name) {
			return
		}
		// This fails only for an unknown flag.
		_ = cmd.RegisterFlagCompletionFunc(f.Name, p.flagCompletion(f.Name))
	}
	cmd.NonInheritedFlags().VisitAll(register)
}

func (p *program) flagCompletion(name string) cobra.CompletionFunc {
	words, known := flagValues[name]
	switch {
	case name == "channel":
		return p.completeChannel
	case slices.Contains(directoryFlags, name):
		return func(*cobra.Command, []string, string) ([]cobra.Completion, cobra.ShellCompDirective) {
			return nil, cobra.ShellCompDirectiveFilterDirs
		}
	case slices.Contains(prefixFlags, name):
		return cobra.FixedCompletions(words, cobra.ShellCompDirectiveNoFileComp|cobra.ShellCompDirectiveNoSpace)
	case known:
		return cobra.FixedCompletions(words, cobra.ShellCompDirectiveNoFileComp)
	default:
		return cobra.NoFileCompletions
	}
}

// setCompletionHelp replaces the help of cobra's completion command.
func setCompletionHelp(completion *cobra.Command) {
	completion.Short = "Generate a shell completion script"
	completion.Long = `Print a script that completes commands, flags, and the channels and scopes on the
server. Channels and scopes that would need shell quoting are not suggested. Bash
requires the bash-completion package.`
	completion.Example = `  source <(fanfare completion bash)         # in ~/.bashrc
  source <(fanfare completion zsh)          # in ~/.zshrc, after compinit
  fanfare completion fish | source          # in ~/.config/fish/config.fish
  fanfare completion powershell | Out-String | Invoke-Expression`
	// Without RunE, an unknown shell name would print the help instead of an error.
	completion.RunE = withFailureExitCode(func(cmd *cobra.Command, _ []string) error { return cmd.Help() })
	for _, shell := range completion.Commands() {
		for line := range strings.Lines(completion.Example) {
			if strings.Contains(line, "completion "+shell.Name()) {
				shell.Example = strings.TrimRight(line, "\n")
			}
		}
	}
}

// completeStream completes CHANNEL and SCOPE.
func (p *program) completeStream(cmd *cobra.Command, args []string, _ string) ([]cobra.Completion, cobra.ShellCompDirective) {
	switch len(args) {
	case 0:
		return p.completeChannel(cmd, nil, "")
	case 1:
		return safeCompletions(p.streamNames(cmd, args[0], (*fanfarev1.Stream).GetScope)), cobra.ShellCompDirectiveNoFileComp
	}
	return nil, cobra.ShellCompDirectiveNoFileComp
}

func (p *program) completeChannel(cmd *cobra.Command, _ []string, _ string) ([]cobra.Completion, cobra.ShellCompDirective) {
	return safeCompletions(p.streamNames(cmd, "", (*fanfarev1.Stream).GetChannel)), cobra.ShellCompDirectiveNoFileComp
}

// completePolicy offers the channels that have a policy or a stream.
func (p *program) completePolicy(cmd *cobra.Command, args []string, _ string) ([]cobra.Completion, cobra.ShellCompDirective) {
	if len(args) > 0 {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	c := p.completionConnection(cmd)
	var names []string
	// Completion has no way to report errors.
	if response, err := c.listPolicies(cmd.Context()); err == nil {
		for _, policy := range response.GetPolicies() {
			names = append(names, policy.GetChannel())
		}
	}
	names = append(names, p.streamNames(cmd, "", (*fanfarev1.Stream).GetChannel)...)
	return safeCompletions(names), cobra.ShellCompDirectiveNoFileComp
}

// streamNames lists the streams of channel (or of all channels, if it is empty) and returns
// the result of nameOf for each stream. On an error or timeout it returns the names
// collected so far.
func (p *program) streamNames(cmd *cobra.Command, channel string, nameOf func(*fanfarev1.Stream) string) (names []string) {
	c := p.completionConnection(cmd)
	_ = c.call(cmd.Context(), func(ctx context.Context, conn *grpc.ClientConn) error {
		client := fanfarev1.NewFanfareServiceClient(conn)
		request := &fanfarev1.ListStreamsRequest{Channel: channel, PageSize: streamsPageSize}
		for range maxCompletionPages {
			page, err := client.ListStreams(ctx, request)
			if err != nil {
				return err
			}
			for _, stream := range page.GetStreams() {
				names = append(names, nameOf(stream))
			}
			request.PageToken = page.GetNextPageToken()
			if request.PageToken == "" {
				break
			}
		}
		return nil
	})
	return names
}

// completionConnection builds a connection from the flags and the environment. It reads
// environment variables directly, because applyEnvironment, which normally copies them into
// the flags, does not run during completion.
func (p *program) completionConnection(cmd *cobra.Command) *connection {
	c := &connection{server: defaultAddress, timeout: completionTimeout}
	if server := p.env[envVarName("server")]; server != "" {
		c.server = server
	}
	if f := cmd.Flags().Lookup("server"); f != nil && f.Changed {
		c.server = f.Value.String()
	}
	c.token.envToken = p.env[envVarName(tokenFlag)]
	c.token.file = p.env[envVarName(tokenFileFlag)]
	if f := cmd.Flags().Lookup(tokenFileFlag); f != nil && f.Changed {
		c.token.file = f.Value.String()
	}
	var tlsFlags pflag.FlagSet
	c.tls.addFlags(&tlsFlags)
	tlsFlags.VisitAll(func(f *pflag.Flag) {
		value := p.env[envVarName(f.Name)]
		if cmd.Flags().Changed(f.Name) {
			value = cmd.Flags().Lookup(f.Name).Value.String()
		}
		if value != "" && f.Value.Set(value) != nil {
			// The TLS setting is invalid. Enable TLS anyway, so that a typo does not cause the token
			// to be sent in plaintext.
			c.tls.enabled = true
		}
	})
	return c
}

// safeCompletions returns the shell-safe names, sorted and deduplicated.
func safeCompletions(names []string) []cobra.Completion {
	names = slices.DeleteFunc(names, func(name string) bool { return !isShellSafe(name) })
	slices.Sort(names)
	return slices.Compact(names)
}

// isShellSafe reports whether every shell reads name as one literal word that is not a
// flag. Publishers choose the names, and completion scripts insert and evaluate them
// unquoted, so an unsafe name could inject commands.
func isShellSafe(name string) bool {
	// Cobra displays a completion that starts with "_activeHelp_" as a help message.
	if name == "" || name[0] == '-' || strings.HasPrefix(name, "_activeHelp_") {
		return false
	}
	return !strings.ContainsFunc(name, func(r rune) bool {
		return !unicode.IsLetter(r) && !unicode.IsDigit(r) && !strings.ContainsRune("-_./:@+,=%", r)
	})
}
