package subscriptionlog

import (
	"log/slog"
	"regexp"
	"strings"
)

// longWord matches a signature however the text around it was mangled: the shortest one that
// Fanfare accepts has 43 characters of base64url. A shorter piece lacks more than 40 bits.
var longWord = regexp.MustCompile(`[\w%-]{36,}`)

// Redact shortens anything in a string or an error that could be the signature of a token or URL.
// A malformed URL can put one into a stream's name, and so into any error that quotes the name.
// Verified subjects stay intact, because operators search for them.
func Redact(attr slog.Attr) slog.Attr {
	_, isError := attr.Value.Any().(error)
	if attr.Key == "subject" || attr.Key == "identity" || !isError && attr.Value.Kind() != slog.KindString {
		return attr
	}
	return slog.String(attr.Key, longWord.ReplaceAllStringFunc(attr.Value.String(), shorten))
}

// shorten keeps enough of a word to tell names apart, and too little to guess a signature.
func shorten(word string) string {
	if word == strings.ToLower(word) || word == strings.ToUpper(word) {
		return word // such as a UUID or a hash in hexadecimal
	}
	return word[:12] + "..." + word[len(word)-8:]
}
