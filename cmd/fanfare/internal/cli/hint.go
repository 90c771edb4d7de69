package cli

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// hintText suggests a correction for a usage error, or returns "".
func hintText(cmd *cobra.Command, err error) string {
	var usageErr *usageError
	var unknownFlagErr *pflag.NotExistError
	var commandName string
	switch {
	case errors.As(err, &usageErr):
		return usageErr.hint
	case errors.As(err, &unknownFlagErr):
		return flagHint(cmd, unknownFlagErr)
	}
	// cobra has no error type for unknown commands, so parse the message.
	if _, scanErr := fmt.Sscanf(err.Error(), "unknown command %q", &commandName); scanErr == nil {
		return didYouMean(closestMatches(commandName, commandNames(cmd)))
	}
	return ""
}

// flagHint suggests similar flags. It also handles a long flag written with one dash.
func flagHint(cmd *cobra.Command, unknownFlagErr *pflag.NotExistError) string {
	var names []string
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if !f.Hidden {
			names = append(names, f.Name)
		}
	})
	input := unknownFlagErr.GetSpecifiedName()
	if shorthands := unknownFlagErr.GetSpecifiedShortnames(); shorthands != "" {
		input, _, _ = strings.Cut(shorthands, "=")
		if len(input) == 1 {
			return "" // a single letter is too short for a useful suggestion
		}
	}
	matches := closestMatches(input, names)
	for i := range matches {
		matches[i] = "--" + matches[i]
	}
	return didYouMean(matches)
}

// acceptedValues describes the accepted values of each pflag type.
var acceptedValues = map[string]string{
	"uint64":   "an integer from 0 to 18446744073709551615",
	"int64":    "a 64-bit integer",
	"int":      "an integer",
	"duration": "a duration such as 500ms, 30s or 5m",
	"bool":     "true or false",
}

// usageErrorText returns the message for a usage error.
func usageErrorText(err error) string {
	var invalidValueErr *pflag.InvalidValueError
	if errors.As(err, &invalidValueErr) {
		if text := invalidValueText("--"+invalidValueErr.GetFlag().Name, invalidValueErr); text != "" {
			return text
		}
	}
	if _, unknownFlag := errors.AsType[*pflag.NotExistError](err); unknownFlag {
		// pflag quotes all of "-name=value", and the value may be a secret.
		text, _, _ := strings.Cut(err.Error(), "=")
		return text
	}
	return err.Error()
}

// invalidValueText returns a message that describes the accepted values, to replace the
// strconv error that pflag reports. name is the flag or environment variable that the
// user set. The result is "" for custom flag types, which have their own messages.
func invalidValueText(name string, err *pflag.InvalidValueError) string {
	expected := acceptedValues[err.GetFlag().Value.Type()]
	if expected == "" {
		return ""
	}
	return fmt.Sprintf("%s must be %s, got %q", name, expected, err.GetValue())
}

func commandNames(parent *cobra.Command) []string {
	var names []string
	for _, c := range parent.Commands() {
		if c.IsAvailableCommand() {
			names = append(names, c.Name())
			names = append(names, c.Aliases...)
		}
	}
	return names
}

// synonyms maps commands and values to the words that other tools use for them.
var synonyms = map[string]string{
	"subscribe": "consume follow listen sub tail watch",
	"publish":   "emit produce pub push send",
	"serve":     "daemon run server start",
	"streams":   "channels list ls topics",
	"policy":    "policies retention",
	"task":      "enqueue job jobs queue tasks work",
	"requeue":   "retry",
	"health":    "ping ready status",
	"get":       "show",
	"set":       "put",
	"remove":    "delete rm unset",
	"oldest":    "all beginning earliest first start",
	"live":      "end latest new newest now tail",
}

// closestMatches returns the words that the user may have meant. The input can be a
// misspelling, a prefix or a synonym.
func closestMatches(input string, words []string) []string {
	// cobra suggests corrections only for command names, so create a dummy command for
	// each word.
	parent := &cobra.Command{SuggestionsMinimumDistance: 2}
	for _, word := range words {
		command := &cobra.Command{Use: word, Run: func(*cobra.Command, []string) {}}
		if slices.Contains(strings.Fields(synonyms[word]), strings.ToLower(input)) {
			command.SuggestFor = []string{input}
		}
		parent.AddCommand(command)
	}
	return slices.Compact(parent.SuggestionsFor(input))
}

func didYouMean(words []string) string {
	switch n := len(words); n {
	case 0:
		return ""
	case 1:
		return fmt.Sprintf("did you mean %s?", words[0])
	default:
		return fmt.Sprintf("did you mean %s or %s?", strings.Join(words[:n-1], ", "), words[n-1])
	}
}
