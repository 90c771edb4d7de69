package subscriptionlog

import (
	"context"
	"log/slog"
	"regexp"
	"strings"
)

// credential matches a JWT, or the signature of a URL. The shortest signature that Fanfare accepts
// has 43 characters of base64url.
var credential = regexp.MustCompile(`([\w-]*(\.[\w-]{15,})+\.|signature[=%])[\w-]{43,}`)

// These patterns also match text that was quoted with %q. The first group precedes the secret.
var (
	// A password may contain an unescaped "@" or "/". It may instead contain spaces, unless it could be
	// a port that is followed by other text.
	urlPassword = regexp.MustCompile(`(\w*://[^\s:/]*:)(?:\S*|[^\d\s/][^/@]*)@`)
	// A value ends at its closing quote, at a semicolon in .NET and ODBC, and at a space in libpq.
	keywordPassword = regexp.MustCompile(`(?i)(; ?(?:password|pwd)\s*=\s*)(?:` + quotedValue + `|(?:\\.|[^;"])+)` +
		`|((?:password|\bpwd)\s*=\s*)(?:` + quotedValue + `|(?:\\+.|[^\s"])+)`)
	privateKey = regexp.MustCompile(`(PRIVATE KEY-----)[\w\s+/=\\]{32,}`)
)

// quotedValue extends to the end of the text if it is not closed. Otherwise each match would scan
// that far in vain, and text from a hostile client would take quadratic time.
const quotedValue = `'(?:\\+.|''|[^'])*'?|\\?"[^"]*"?|\{(?:\}\}|[^}])*\}?`

// Redacting returns a logger that writes to logger, and applies [Redact] to each message, string
// and error.
func Redacting(logger *slog.Logger) *slog.Logger {
	switch logger.Handler().(type) {
	case redactingHandler, boundedHandler: // the latter redacts only the lines that it keeps
		return logger
	}
	return slog.New(redactingHandler{logger.Handler()})
}

type redactingHandler struct{ slog.Handler }

func (h redactingHandler) Handle(ctx context.Context, record slog.Record) error {
	redacted := slog.NewRecord(record.Time, record.Level, Redact(record.Message), record.PC)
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

// redact removes credentials from a string or an error. A malformed URL can put one into a stream's
// name, and so into any error that quotes the name.
func redact(attr slog.Attr) slog.Attr {
	attr.Value = attr.Value.Resolve()
	if attr.Value.Kind() == slog.KindGroup {
		return slog.GroupAttrs(attr.Key, redactAll(attr.Value.Group())...)
	}
	if _, isError := attr.Value.Any().(error); !isError && attr.Value.Kind() != slog.KindString {
		return attr
	}
	text := attr.Value.String()
	if redacted := Redact(text); redacted != text {
		return slog.String(attr.Key, redacted)
	}
	return attr // an error keeps its type for the application's handler
}

// Redact replaces each JWT, signature parameter, PEM private key and password of a connection string
// with "[redacted]". It keeps a bare key or signature, which cannot be told from a name.
func Redact(text string) string {
	// Most attributes are too short for a token or a key, and lack the punctuation around a password.
	if len(text) < 43 && !strings.ContainsAny(text, "=@") {
		return text
	}
	if strings.Contains(text, "=") {
		text = keywordPassword.ReplaceAllString(text, "$1$2[redacted]")
	}
	if strings.Contains(text, "://") {
		text = urlPassword.ReplaceAllStringFunc(text, redactURL)
	}
	text = privateKey.ReplaceAllString(text, "$1[redacted]")
	return credential.ReplaceAllLiteralString(text, "[redacted]")
}

// urlWithoutPassword matches the placeholder with which errors show the syntax, and a web address
// with a port, whose "@" is part of the path.
var urlWithoutPassword = regexp.MustCompile(`^postgres://USER:PASSWORD@$|^https?://[^:]*:\d+/[^:]*$`)

func redactURL(url string) string {
	if urlWithoutPassword.MatchString(url) {
		return url
	}
	return urlPassword.ReplaceAllString(url, "$1[redacted]@")
}

// IsCredential reports whether text looks like a JWT or a signed URL. It verifies nothing.
func IsCredential(text string) bool { return credential.MatchString(text) }
