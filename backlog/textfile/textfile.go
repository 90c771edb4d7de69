// Package textfile decodes the text files that users give to Fanfare.
//
// This package is not part of the supported Go API and may change in any release.
package textfile

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"unicode/utf8"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// MaxBytes limits the size of a file, in case a setting points to a large file by mistake.
const MaxBytes = 1 << 20

// NewReader removes a byte order mark from the start of r, and converts the UTF-16 that may follow
// it to UTF-8. Input without a mark passes unchanged, even if it is not text.
func NewReader(r io.Reader) io.Reader {
	return transform.NewReader(r, &lineDecoder{Transformer: unicode.BOMOverride(transform.Nop)})
}

// lineDecoder keeps BOMOverride, which waits for three bytes, from holding back a shorter first
// line of a pipe or a terminal.
type lineDecoder struct {
	transform.Transformer
	started bool
}

func (d *lineDecoder) Transform(dst, src []byte, atEOF bool) (nDst, nSrc int, err error) {
	shortLine := !d.started && len(src) < 3 && bytes.HasSuffix(src, []byte("\n"))
	nDst, nSrc, err = d.Transformer.Transform(dst, src, atEOF || shortLine)
	d.started = d.started || nSrc > 0
	return nDst, nSrc, err
}

// Decode is like [NewReader] for a whole file.
func Decode(file []byte) []byte {
	text, _ := io.ReadAll(NewReader(bytes.NewReader(file))) // the decoders replace invalid input instead of failing
	return text
}

// ReadBytes returns the undecoded contents of a file of at most [MaxBytes]. Its errors omit the
// path, which may be a misplaced secret.
func ReadBytes(path string) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, errors.Unwrap(err)
	}
	defer file.Close()
	contents, err := io.ReadAll(io.LimitReader(file, MaxBytes+1))
	if err != nil {
		return nil, errors.Unwrap(err)
	}
	if len(contents) > MaxBytes {
		return nil, fmt.Errorf("file exceeds %d bytes", MaxBytes)
	}
	return contents, nil
}

// Read is like [ReadBytes], but decodes the file, and fails unless the result is UTF-8 text.
func Read(path string) ([]byte, error) {
	file, err := ReadBytes(path)
	if err != nil {
		return nil, err
	}
	text := Decode(file)
	for i, line := range bytes.Split(text, []byte("\n")) {
		if !utf8.Valid(line) || bytes.IndexByte(line, 0) >= 0 {
			return nil, fmt.Errorf("unsupported encoding in line %d; save the file as UTF-8", i+1)
		}
	}
	return text, nil
}
