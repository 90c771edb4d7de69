package textfile

import (
	"encoding/pem"
	"errors"
	"fmt"
	"regexp"
	"strings"
)

var (
	commentLine = regexp.MustCompile(`(^|[\r\n])\x{feff}?[ \t]*#[^\r\n]*`)
	// lineBreak includes blank lines, indentation, and the byte order mark of a concatenated file.
	lineBreak = regexp.MustCompile(`[\s\pZ\x{feff}]*([\r\n]|$)[\s\pZ\x{feff}]*`)
)

// DecodePEM returns the PEM blocks of a file, of which there must be at least one. It fails for a
// block that [pem.Decode] would silently skip, unless the block is commented out with "#".
func DecodePEM(file []byte) ([]*pem.Block, error) {
	const begin, end = "-----BEGIN", "-----END"
	var blocks []*pem.Block
	for i, rest := range strings.Split(commentLine.ReplaceAllString(string(Decode(file)), "$1"), begin)[1:] {
		block, _ := pem.Decode([]byte(lineBreak.ReplaceAllString(begin+rest, "\n")))
		if block == nil {
			return nil, fmt.Errorf("PEM block %d is damaged: it needs a BEGIN line, lines of Base64 and a matching END line", i+1)
		}
		blocks = append(blocks, block)
	}
	// Appending to a file can mix encodings. Without NUL bytes, an END line is the same in all of them.
	if n := strings.Count(commentLine.ReplaceAllString(strings.ReplaceAll(string(file), "\x00", ""), "$1"), end); n > len(blocks) {
		return nil, fmt.Errorf("only %d of %d PEM blocks can be read; check the BEGIN lines, and save the whole file as UTF-8", len(blocks), n)
	}
	if len(blocks) == 0 {
		return nil, errors.New("no PEM block found; expected a line that starts with " + begin)
	}
	return blocks, nil
}

// ReadPEM is like [Read] for a PEM file. It returns the blocks of [DecodePEM] in their standard form.
func ReadPEM(path string) (text []byte, err error) {
	file, err := ReadBytes(path)
	if err != nil {
		return nil, err
	}
	blocks, err := DecodePEM(file)
	for _, block := range blocks {
		text = append(text, pem.EncodeToMemory(block)...)
	}
	return text, err
}

// CheckPlainPEM explains why a library that reads a PEM file by itself would miss some of its
// blocks. It returns nil for a file that it cannot open, which the library reports.
func CheckPlainPEM(path string) error {
	file, _ := ReadBytes(path)
	if len(file) == 0 {
		return nil
	}
	blocks, err := DecodePEM(file)
	for i := range blocks {
		var block *pem.Block
		if block, file = pem.Decode(file); block == nil {
			return fmt.Errorf("only %d of %d PEM blocks can be read; save the file as UTF-8, without byte order marks or indentation", i, len(blocks))
		}
	}
	return err
}
