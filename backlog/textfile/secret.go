package textfile

import (
	"bytes"
	"errors"
	"fmt"
	"unicode"
	"unicode/utf8"
)

// CheckSecret rejects a secret that looks like text but has characters that its user cannot see.
// Secrets are never decoded: they may be binary, and other programs must get the same bytes from
// the same file. Remove the file's final line break first.
func CheckSecret(secret []byte) error {
	if IsBinary(secret) {
		return nil
	}
	text := Decode(secret)
	switch invisible := bytes.IndexFunc(text, func(r rune) bool { return r == '\r' || unicode.Is(unicode.Cf, r) }); {
	case !bytes.Equal(text, secret), bytes.IndexByte(text, 0) >= 0:
		return errors.New("secret has a byte order mark or NUL bytes, as in UTF-16; save it as ASCII, or as UTF-8 without a byte order mark")
	case len(text) > 0 && len(bytes.TrimSpace(text)) == 0:
		return errors.New("secret is only whitespace; generate one with openssl rand -hex 32")
	case len(bytes.TrimSpace(text)) < len(text):
		return errors.New("secret starts or ends with a space or a blank line, which some programs drop and others keep; remove it")
	case invisible >= 0:
		r, _ := utf8.DecodeRune(text[invisible:])
		return fmt.Errorf("secret contains the invisible character %+q; remove it", r)
	}
	return nil
}

// IsBinary reports whether a secret is random bytes rather than text. Random bytes can start like
// a byte order mark, but then decode mostly to characters beyond Unicode's alphabets.
func IsBinary(secret []byte) bool {
	const alphabetsEnd = 0x3000
	isUTF8 := utf8.Valid(secret)
	text := bytes.TrimSuffix(Decode(secret), []byte("\ufffd")) // removing a line break can halve a UTF-16 character
	return bytes.ContainsFunc(text, func(r rune) bool {
		return unicode.IsControl(r) && !unicode.IsSpace(r) && r != 0 || !isUTF8 && r >= alphabetsEnd
	})
}
