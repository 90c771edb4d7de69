package subscriptionlog

import (
	"context"
	"log/slog"
	"regexp"
)

// credential matches a JWT, or the signature of a URL. The shortest signature that Fanfare accepts
// has 43 characters of base64url.
var credential = regexp.MustCompile(`([\w-]*(\.[\w-]{15,})+\.|signature[=%])[\w-]{43,}`)

// Redacting returns a logger that writes to logger, and replaces each JWT and each signature parameter
// in a message, a string or an error with "[redacted]".
func Redacting(logger *slog.Logger) *slog.Logger {
	if _, ok := logger.Handler().(redactingHandler); ok {
		return logger
	}
	return slog.New(redactingHandler{logger.Handler()})
}

type redactingHandler struct{ slog.Handler }

func (h redactingHandler) Handle(ctx context.Context, record slog.Record) error {
	redacted := slog.NewRecord(record.Time, record.Level, redactText(record.Message), record.PC)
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
	if redacted := redactText(text); redacted != text {
		return slog.String(attr.Key, redacted)
	}
	return attr // an error keeps its type for the application's handler
}

// redactText keeps a bare signature, which cannot be told from a name.
func redactText(text string) string { return credential.ReplaceAllLiteralString(text, "[redacted]") }

// IsCredential reports whether text looks like a JWT or a signed URL. It verifies nothing.
func IsCredential(text string) bool { return credential.MatchString(text) }
