package subscriptionlog

import (
	"context"
	"log/slog"
	"regexp"
)

var (
	// longWord matches a signature however the text around it was mangled: the shortest one that
	// Fanfare accepts has 43 characters of base64url. A shorter piece lacks more than 40 bits.
	longWord = regexp.MustCompile(`[\w%-]{36,}`)
	// randomCase matches two changes from lowercase to uppercase. All but about one signature in a
	// million have them, and UUIDs, hashes in hexadecimal and most other names do not.
	randomCase = regexp.MustCompile(`[a-z].*[A-Z].*[a-z].*[A-Z]`)
	// credential matches the claims and the signature of a JWT, or the signature of a URL.
	credential = regexp.MustCompile(`(\.[\w-]{15,}\.|signature[=%])[\w-]{43,}`)
)

// Redacting returns a logger that writes to logger, and shortens anything in a message, a string or
// an error that could be the signature of a token or URL.
func Redacting(logger *slog.Logger) *slog.Logger {
	if _, ok := logger.Handler().(redactingHandler); ok {
		return logger
	}
	return slog.New(redactingHandler{logger.Handler()})
}

type redactingHandler struct{ slog.Handler }

func (h redactingHandler) Handle(ctx context.Context, record slog.Record) error {
	redacted := slog.NewRecord(record.Time, record.Level, RedactText(record.Message), record.PC)
	for attr := range record.Attrs {
		redacted.AddAttrs(redact(attr))
	}
	return h.Handler.Handle(ctx, redacted)
}

func (h redactingHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return redactingHandler{h.Handler.WithAttrs(redactAll(attrs))}
}

func (h redactingHandler) WithGroup(name string) slog.Handler {
	return redactingHandler{h.Handler.WithGroup(name)}
}

func redactAll(attrs []slog.Attr) (redacted []slog.Attr) {
	for _, attr := range attrs {
		redacted = append(redacted, redact(attr))
	}
	return redacted
}

// redact shortens anything in a string or an error that could be the signature of a token or URL.
// A malformed URL can put one into a stream's name, and so into any error that quotes the name.
// Operators search for subjects, so those stay intact unless a token or URL was passed as one.
func redact(attr slog.Attr) slog.Attr {
	attr.Value = attr.Value.Resolve()
	if attr.Value.Kind() == slog.KindGroup {
		return slog.GroupAttrs(attr.Key, redactAll(attr.Value.Group())...)
	}
	if _, isError := attr.Value.Any().(error); !isError && attr.Value.Kind() != slog.KindString {
		return attr
	}
	text := attr.Value.String()
	if (attr.Key == "subject" || attr.Key == "identity") && !IsCredential(text) {
		return attr
	}
	if redacted := RedactText(text); redacted != text {
		return slog.String(attr.Key, redacted)
	}
	return attr // an error keeps its type for the application's handler
}

// RedactText shortens every word of text that could be a signature.
func RedactText(text string) string { return longWord.ReplaceAllStringFunc(text, shorten) }

// IsCredential reports whether text looks like a JWT or a signed URL. It verifies nothing.
func IsCredential(text string) bool { return credential.MatchString(text) }

// shorten keeps enough of a word to recognize a name, and too little to guess a signature.
func shorten(word string) string {
	if !randomCase.MatchString(word) {
		return word
	}
	return word[:12] + "..." + word[len(word)-8:]
}
