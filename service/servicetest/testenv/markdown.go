package testenv

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Doc is the text of a Markdown page, whose examples a test runs.
type Doc string

// ReadDoc reads a page, given its path from the root of the repository.
func ReadDoc(t testing.TB, path string) Doc {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(Root(t), path))
	require.NoError(t, err)
	return Doc(text)
}

// Section returns the text from a heading that starts with the given words to the next heading of
// level 2.
func (d Doc) Section(t testing.TB, heading string) Doc {
	t.Helper()
	_, rest, found := strings.Cut(string(d), "## "+heading)
	require.True(t, found, "the page has no heading %q", heading)
	section, _, _ := strings.Cut(rest, "\n## ")
	return Doc(section)
}

var fencedBlock = regexp.MustCompile("(?s)```(\\w*)\n(.*?)```")

// Blocks returns the contents of the code blocks in a language, or of all if language is empty.
func (d Doc) Blocks(language string) (blocks []string) {
	for _, match := range fencedBlock.FindAllStringSubmatch(string(d), -1) {
		if language == "" || match[1] == language {
			blocks = append(blocks, match[2])
		}
	}
	return blocks
}

// Block returns the first of [Doc.Blocks] that contains text, and fails the test if there is none.
func (d Doc) Block(t testing.TB, language, text string) string {
	t.Helper()
	for _, block := range d.Blocks(language) {
		if strings.Contains(block, text) {
			return block
		}
	}
	require.FailNow(t, "code block not found", "language %q, containing %q", language, text)
	return ""
}

// DocFile is a code block whose first line is a comment that starts with a file name. Code omits
// that line.
type DocFile struct{ Name, Code string }

var fileComment = regexp.MustCompile(`^(?://|--|#|\{#|<!--) (\S+\.\w+)[^\n]*\n`)

// Files returns those of [Doc.Blocks] that name a file. Several blocks may name the same one.
func (d Doc) Files(language string) (files []DocFile) {
	for _, block := range d.Blocks(language) {
		if match := fileComment.FindStringSubmatch(block); match != nil {
			files = append(files, DocFile{match[1], block[len(match[0]):]})
		}
	}
	return files
}
