package subscriptionlog

import (
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
)

const (
	signature = "p4SNNvE8ycGOliyq3u9U48e7Hv9yj3zI-HqqAMoNTiU"
	token     = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhbm4ifQ." + signature
	longToken = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhbm4iLCJpYXQiOjE3OTg1MzgxMDIsImV4cCI6MTc5ODU0MTcwMn0." + signature
)

func TestRedact_RemovesCredentials(t *testing.T) {
	query := "s?signature=" + signature + "&subject=ann"
	for name, want := range map[string]string{
		"Bearer " + token:                       "Bearer [redacted]",
		"inbox." + longToken:                    "[redacted]",
		token[10:]:                              "[redacted]",
		query:                                   "s?[redacted]&subject=ann",
		url.QueryEscape(query):                  "s%3F[redacted]%26subject%3Dann",
		url.QueryEscape(url.QueryEscape(query)): "s%253F[redacted]%2526subject%253Dann",
	} {
		for _, attr := range []slog.Attr{slog.String("subject", name), slog.Any("error", errors.New(name))} {
			assert.Equal(t, want, redact(attr).Value.String())
		}
	}
}

func TestRedact_RemovesPasswords(t *testing.T) {
	for format, passwords := range map[string][]string{
		"postgres://u:%s@h:5432/db":            {"p", "1/b@c", `a"b`, "a b"},
		"postgresql+psycopg://u@x:%s@h/db":     {"p"},
		"jdbc:postgresql://h:1/db?password=%s": {"p", "a@b"},
		"host=h password = %s user=u":          {"p", "a;b", "'a b'", `'a\' b'`, `a\ b`},
		"Host=h;Password=%s;Database=db":       {"p", "a b", `"a;b"`, "'a''b'"},
		"Server=h;PWD=%s":                      {"p", "{a;b}", "{a}}b}"},
	} {
		for _, password := range passwords {
			text, want := fmt.Sprintf(format, password), fmt.Sprintf(format, "[redacted]")
			assert.Equal(t, want, Redact(text))
			assert.Equal(t, strconv.Quote(want), Redact(strconv.Quote(text)))
		}
	}
}

func TestRedact_RemovesPasswordAfterWebAddress(t *testing.T) {
	assert.NotContains(t, Redact("http://h:7480/,postgres://u:hunter2@h/db"), "hunter2")
}

func TestRedact_UnclosedPasswordExtendsToEnd(t *testing.T) {
	for _, start := range []string{"pwd={", "pwd='"} {
		assert.Equal(t, "pwd=[redacted]", Redact(start+strings.Repeat("pwd={ ", 100)))
	}
}

func TestRedact_KeepsNames(t *testing.T) {
	const uuid = "123e4567-e89b-12d3-a456-426614174000"
	for _, attr := range []slog.Attr{
		slog.String("subject", signature),
		slog.String("scope", "surveyJobs.eu.42"),
		slog.String("scope", "inbox-user_2NNEqL2nrIRdJ194ndJqAHwEfxC-comments"),
		slog.String("scope", "order-"+uuid),
		slog.String("scope", "Order:"+strings.ToUpper(uuid)),
		slog.String("scope", "organization_4711_userNotifications_unread"),
		slog.String("scope", "user_01ARZ3NDEKTSV4RRFFQ69G5FAV_notifications"),
		slog.String("subject", "service:ann@example.com"),
		slog.String("error", "https://id.example.com:8443 rejected ann@example.com"),
		slog.String("error", `password authentication failed for user "app"`),
		slog.String("scope", "https://app.example.com:8443/users/ann@example.com"),
		slog.Int("count", 1),
		slog.Any("error", errors.ErrUnsupported),
	} {
		assert.True(t, attr.Equal(redact(attr)), attr)
	}
}

func TestRedacting_CoversWholeRecord(t *testing.T) {
	var output strings.Builder
	logger := Redacting(slog.New(slog.NewTextHandler(&output, nil)))
	logger.With("a", token).WithGroup("g").Info(token, "b", token, slog.Group("h", "c", token))
	assert.Contains(t, output.String(), strings.ReplaceAll("msg=* a=* g.b=* g.h.c=*", "*", "[redacted]"))
	assert.Same(t, logger, Redacting(logger))
}
