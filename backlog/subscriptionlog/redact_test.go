package subscriptionlog

import (
	"errors"
	"log/slog"
	"net/url"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
)

const signature = "p4SNNvE8ycGOliyq3u9U48e7Hv9yj3zI-HqqAMoNTiU"

func TestRedact_HidesSignatures(t *testing.T) {
	const token = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhbm4ifQ." + signature
	query := "s?signature=" + signature + "&subject=ann"
	for _, name := range []string{
		signature, signature[:40], strings.ReplaceAll(signature, "-", "%2D"),
		query, url.QueryEscape(query), url.QueryEscape(url.QueryEscape(query)),
		token, token[10:], strings.ReplaceAll(token, ".", "%2E"),
	} {
		for _, attr := range []slog.Attr{slog.String("scope", name), slog.Any("error", errors.New("denied: "+name))} {
			assert.NotContains(t, redact(attr).String(), signature[12:16], attr)
			assert.NotContains(t, redact(attr).String(), signature[28:32], attr)
		}
	}
	for _, subject := range []string{token, query, url.QueryEscape(query)} {
		assert.NotContains(t, redact(slog.String("subject", subject)).String(), signature)
	}
	assert.Equal(t, "scope=s?p4SNNvE8ycGO...qAMoNTiU", redact(slog.String("scope", "s?"+signature)).String())
}

func TestRedact_KeepsNames(t *testing.T) {
	const uuid = "123e4567-e89b-12d3-a456-426614174000"
	for _, attr := range []slog.Attr{
		slog.String("subject", signature),
		slog.String("scope", "surveyJobs.eu.42"),
		slog.String("scope", "order-"+uuid),
		slog.String("scope", "Order:"+strings.ToUpper(uuid)),
		slog.String("scope", "organization_4711_userNotifications_unread"),
		slog.String("scope", "user_01ARZ3NDEKTSV4RRFFQ69G5FAV_notifications"),
		slog.Int("count", 1),
		slog.Any("error", errors.ErrUnsupported),
	} {
		assert.True(t, attr.Equal(redact(attr)), attr)
	}
}

func TestRedacting_CoversWholeRecord(t *testing.T) {
	var output strings.Builder
	logger := Redacting(slog.New(slog.NewTextHandler(&output, nil)))
	logger.With("a", signature).WithGroup("g").Info(signature, "b", signature, slog.Group("h", "c", signature))
	assert.Contains(t, output.String(), strings.ReplaceAll("msg=* a=* g.b=* g.h.c=*", "*", "p4SNNvE8ycGO...qAMoNTiU"))
	assert.Same(t, logger, Redacting(logger))
}
