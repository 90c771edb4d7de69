//go:build lint

// Package docs checks the Markdown files for broken links and unknown CLI flags, and checks
// that every error reason is documented and that SQL statements suit the safeupdate extension.
package docs

import (
	"io/fs"
	"os"
	"path"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

var (
	repo = os.DirFS("..")

	codePattern        = regexp.MustCompile("(?s)```.*?```|`[^`\n]*`")
	linkPattern        = regexp.MustCompile(`\]\(([^):\s]+)\)`) // relative links only
	headingPattern     = regexp.MustCompile(`(?m)^#+ +(.*)$`)
	punctuationPattern = regexp.MustCompile(`[^\p{L}\p{N}_ -]`)
	commandPattern     = regexp.MustCompile("\\bfanfare [a-z]+(\\\\\n|[^\n|&;`])*") // a fanfare command, with continuation lines
	flagPattern        = regexp.MustCompile(`--[a-z][a-z-]+`)
)

// readDocs returns the repository's Markdown files by path.
func readDocs(t *testing.T) map[string]string {
	t.Helper()
	return readFiles(t, func(name string) bool { return path.Ext(name) == ".md" })
}

func readFiles(t *testing.T, include func(name string) bool) map[string]string {
	t.Helper()
	docs := make(map[string]string)
	require.NoError(t, fs.WalkDir(repo, ".", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && (entry.Name() == "node_modules" || name == ".tools"):
			return fs.SkipDir
		case entry.IsDir() || !include(name):
			return nil
		}
		content, err := fs.ReadFile(repo, name)
		docs[name] = string(content)
		return err
	}))
	require.NotEmpty(t, docs)
	return docs
}

// anchors returns the URL fragments that GitHub derives from a document's headings.
func anchors(text string) []string {
	var fragments []string
	for _, match := range headingPattern.FindAllStringSubmatch(text, -1) {
		title := punctuationPattern.ReplaceAllString(strings.ToLower(match[1]), "")
		fragments = append(fragments, strings.ReplaceAll(title, " ", "-"))
	}
	return fragments
}

func TestLinks(t *testing.T) {
	docs := readDocs(t)
	for name, text := range docs {
		for _, match := range linkPattern.FindAllStringSubmatch(codePattern.ReplaceAllString(text, ""), -1) {
			file, fragment, _ := strings.Cut(match[1], "#")
			target := name
			if file != "" {
				target = path.Join(path.Dir(name), file)
			}
			_, err := fs.Stat(repo, target)
			if assert.NoError(t, err, "broken link in %s", name) && fragment != "" {
				assert.Contains(t, anchors(docs[target]), fragment, "broken link in %s", name)
			}
		}
	}
}

// The table "Follow one frame" in ARCHITECTURE.md names functions and their files.
func TestArchitectureNamesExistingFunctions(t *testing.T) {
	_, section, _ := strings.Cut(readDocs(t)["ARCHITECTURE.md"], "\n## Follow one frame\n")
	section, _, _ = strings.Cut(section, "\n## ")
	require.NotEmpty(t, codePattern.FindString(section))
	for row := range strings.Lines(section) {
		for _, name := range codePattern.FindAllString(row, -1) {
			link := linkPattern.FindStringSubmatch(row)
			require.NotNil(t, link, "no file for %s", name)
			source, err := fs.ReadFile(repo, link[1])
			require.NoError(t, err)
			definition := regexp.MustCompile(`(?m)^(func (\([^)]*\) )?|create or replace function )` + strings.Trim(name, "`") + `\(`)
			assert.True(t, definition.Match(source), "%s does not define %s", link[1], name)
		}
	}
}

func TestExampleFlagsExist(t *testing.T) {
	docs := readDocs(t)
	knownFlags := flagPattern.FindAllString(docs["docs/reference/cli.md"], -1)
	for name, text := range docs {
		for _, command := range commandPattern.FindAllString(text, -1) {
			assert.Subset(t, knownFlags, flagPattern.FindAllString(command, -1), "%s: %s", name, command)
		}
	}
}

func TestErrorReasonsAreDocumented(t *testing.T) {
	reference := readDocs(t)["docs/reference/errors.md"]
	for name, value := range fanfarev1.ErrorReason_value {
		if value != 0 { // skip ERROR_REASON_UNSPECIFIED
			assert.Contains(t, reference, "\n| `"+strings.TrimPrefix(name, "ERROR_REASON_")+"` |")
		}
	}
}

// The safeupdate extension rejects an UPDATE or DELETE without a WHERE clause of its own.
func TestWritesHaveWhereClause(t *testing.T) {
	// A statement in single quotes ends at the closing quote.
	statementPattern := regexp.MustCompile("(?i)'(update [a-z_.]+ set|delete from) [^']*|\\b(update [a-z_.]+( \\w+)?\\s+set|delete from) [^;`\"]*")
	parenthesesPattern := regexp.MustCompile(`\([^()]*\)`)
	for name, text := range readFiles(t, func(name string) bool {
		return path.Ext(name) == ".md" || strings.HasPrefix(name, "backlog/pgbacklog/") && !strings.HasSuffix(name, "_test.go")
	}) {
		for _, statement := range statementPattern.FindAllString(text, -1) {
			for parenthesesPattern.MatchString(statement) {
				statement = parenthesesPattern.ReplaceAllString(statement, "")
			}
			statement, _, _ = strings.Cut(statement, ")") // the end of a WITH query
			assert.Regexp(t, `(?i)\bwhere\b`, statement, name)
		}
	}
}
