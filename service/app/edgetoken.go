package app

import (
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/golang-jwt/jwt/v5"
)

// tokenExpiry detects that the edge's token is not being renewed. Edges usually share one
// token, so its expiry stops all of them at once.
type tokenExpiry struct {
	expiring  atomic.Bool
	token     string
	firstSeen time.Time // replaces a missing "iat" claim
}

// observe warns once for each JWT that is still in use near its expiry. It ignores other
// tokens, and must not be called concurrently.
func (x *tokenExpiry) observe(token string, now time.Time, logger *slog.Logger) {
	if token != x.token {
		x.token, x.firstSeen = token, now
		x.expiring.Store(false)
	}
	claims := jwt.MapClaims{}
	_, _, _ = jwt.NewParser().ParseUnverified(token, claims) // an opaque token leaves claims empty
	expires, _ := claims.GetExpirationTime()
	if expires == nil {
		return
	}
	issued := x.firstSeen
	if iat, _ := claims.GetIssuedAt(); iat != nil {
		issued = iat.Time
	}
	if expires.Sub(now) < expiryNotice(expires.Sub(issued)) && !x.expiring.Swap(true) {
		logger.Warn("edge token has not been renewed; replace it before it expires", "expires", expires.Time)
	}
}

// expiryNotice returns how long before its expiry a token counts as overdue for renewal.
//
// Kubernetes renews a token after 80% of its lifetime, but may write the file about 90 s
// later. Subtracting a minute keeps that delay from causing warnings for ten-minute tokens.
func expiryNotice(lifetime time.Duration) time.Duration {
	return min(max(lifetime/10-time.Minute, 0), 7*24*time.Hour)
}
