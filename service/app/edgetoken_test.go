package app

import (
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"
	"github.com/stretchr/testify/require"
)

func TestTokenExpiry(t *testing.T) {
	const day, year = 24 * time.Hour, 365 * 24 * time.Hour
	start := time.Unix(2e9, 0)
	sign := func(claims jwt.MapClaims) string {
		token, err := jwt.NewWithClaims(jwt.SigningMethodHS256, claims).SignedString([]byte("key"))
		require.NoError(t, err)
		return token
	}
	// Servers accept a numeric subject, unlike jwt.RegisteredClaims.
	lasting := func(lifetime time.Duration) string {
		return sign(jwt.MapClaims{"sub": 7, "iat": start.Unix(), "exp": start.Add(lifetime).Unix()})
	}
	for _, c := range []struct {
		name, token string
		quietFor    time.Duration
		warns       bool
	}{
		{"two minutes", lasting(2 * time.Minute), 2 * time.Minute, true},
		{"ten minutes", lasting(10 * time.Minute), 10 * time.Minute, true},
		{"an hour", lasting(time.Hour), 55 * time.Minute, true},
		{"a year", lasting(year), year - 7*day, true},
		{"issued before the edge started", sign(jwt.MapClaims{"iat": start.Add(-50 * time.Minute).Unix(), "exp": start.Add(10 * time.Minute).Unix()}), 5 * time.Minute, true},
		{"no iat", sign(jwt.MapClaims{"exp": start.Add(time.Hour).Unix()}), 55 * time.Minute, true},
		{"no exp", sign(jwt.MapClaims{"iat": start.Unix()}), year, false},
		{"opaque", "opaque", year, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			var log strings.Builder
			logger := slog.New(slog.NewTextHandler(&log, nil))
			var x tokenExpiry
			expiringAfter := func(token string, elapsed time.Duration) bool {
				x.observe(token, start.Add(elapsed), logger)
				return x.expiring.Load()
			}
			require.False(t, expiringAfter(c.token, 0))
			require.False(t, expiringAfter(c.token, c.quietFor))
			require.Empty(t, log.String())
			require.Equal(t, c.warns, expiringAfter(c.token, c.quietFor+time.Second))
			require.Equal(t, c.warns, expiringAfter(c.token, c.quietFor+time.Minute))
			require.Equal(t, c.warns, strings.Count(log.String(), "level=WARN") == 1)
			require.False(t, expiringAfter(lasting(2*year), c.quietFor+time.Minute), "a new token must clear the state")
		})
	}
}
