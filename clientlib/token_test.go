package clientlib

import (
	"context"
	"encoding/base64"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
)

func TestAuthState_ConcurrentRejectionsShareOneRefresh(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		refreshes := 0
		cache := newTokenCache(func(_ context.Context, refresh bool) (string, error) {
			if refresh {
				time.Sleep(time.Second)
				refreshes++
			}
			return fmt.Sprint("token-", refreshes), nil
		}, maxTokenWait)
		var states [100]authState
		for i := range states {
			states[i].tokens = &cache
			_, err := states[i].authorize(t.Context())
			require.NoError(t, err)
		}
		var wg sync.WaitGroup
		for i := range states {
			a := &states[i]
			wg.Go(func() {
				rejection := &Error{Code: codes.Unauthenticated}
				assert.True(t, retries(a, rejection))
				ctx, err := a.authorize(t.Context())
				assert.NoError(t, err)
				md, _ := metadata.FromOutgoingContext(ctx)
				assert.Equal(t, []string{"Bearer token-1"}, md.Get("authorization"))
			})
		}
		wg.Wait()
		require.Equal(t, 1, refreshes)
	})
}

func retries(a *authState, e *Error) bool {
	_, retry := a.requestRefresh(e)
	return retry
}

func TestAuthState_WaitsForBackdatedTokens(t *testing.T) {
	// Each token is rejected as revoked. The waits in seconds precede the second and later tokens.
	for tokens, want := range map[string][]time.Duration{"abcdd": {0, 30, 30, 30}, "aaa": {0, 1}, "aabb": {0, 1, 30}} {
		next := 0
		cache := newTokenCache(func(_ context.Context, refresh bool) (string, error) {
			if refresh {
				next++
			}
			return tokens[next : next+1], nil
		}, maxTokenWait)
		a := authState{tokens: &cache}
		var waits []time.Duration
		for {
			_, err := a.authorize(t.Context())
			require.NoError(t, err)
			delay, retry := a.requestRefresh(&Error{Code: codes.Unauthenticated, Revoked: true, reissueIn: 30 * time.Second})
			if !retry {
				break
			}
			waits = append(waits, delay/time.Second)
		}
		require.Equal(t, want, waits, tokens)
	}
}

func TestAuthState_ShortRetryTimeDoesNotOutlastToken(t *testing.T) {
	cache := newTokenCache(func(context.Context, bool) (string, error) { return "a", nil }, maxTokenWait)
	a := authState{tokens: &cache}
	var waits []time.Duration
	for retryIn := 50 * time.Millisecond; ; retryIn = 0 {
		_, err := a.authorize(t.Context())
		require.NoError(t, err)
		delay, retry := a.requestRefresh(&Error{Code: codes.Unauthenticated, Revoked: true, RetryIn: retryIn, reissueIn: 30 * time.Second})
		if !retry {
			break
		}
		waits = append(waits, delay)
	}
	require.Equal(t, []time.Duration{50 * time.Millisecond, 0, time.Second}, waits)
}

func TestAuthState_CachedTokenDoesNotUseUpRefresh(t *testing.T) {
	refreshes := 0
	cache := newTokenCache(func(_ context.Context, refresh bool) (string, error) {
		if refresh {
			refreshes++
		}
		return fmt.Sprint("token-", refreshes), nil
	}, maxTokenWait)
	a, rejection := authState{tokens: &cache}, &Error{Code: codes.Unauthenticated}
	for _, tokens := range [][]string{{"token-0", "token-1", "token-2"}, {"token-2", "token-3", "token-4"}} {
		for i, want := range tokens {
			_, err := a.authorize(t.Context())
			require.NoError(t, err)
			require.Equal(t, want, a.current)
			if i == 0 {
				cache.get(t.Context(), a.current) // another operation refreshes the token
			}
			require.Equal(t, i < 2, retries(&a, rejection), want)
		}
		a.onAccepted() // the next expiry gets the same attempts
	}
	require.True(t, retries(&a, rejection))
}

func TestAuthState_UsersKeepTheirOwnTokens(t *testing.T) {
	type userKey struct{}
	refreshes := map[any]int{}
	cache := newTokenCache(func(ctx context.Context, refresh bool) (string, error) {
		user := ctx.Value(userKey{})
		if refresh {
			refreshes[user]++
		}
		return fmt.Sprint(user, "-", refreshes[user]), nil
	}, maxTokenWait)
	authorize := func(a *authState, user string) string {
		_, err := a.authorize(context.WithValue(t.Context(), userKey{}, user))
		require.NoError(t, err)
		return a.current
	}
	bob := &authState{tokens: &cache}
	require.Equal(t, "bob-0", authorize(bob, "bob"))
	require.Equal(t, "alice-0", authorize(&authState{tokens: &cache}, "alice"))
	require.True(t, retries(bob, &Error{Code: codes.Unauthenticated}))
	require.Equal(t, "bob-1", authorize(bob, "bob"))
}

func TestTokenCache_RefreshesExpiringJWT(t *testing.T) {
	jwt := func(claims string) string {
		// The header is "{}" and the signature is "sig", both in base64.
		return "e30." + base64.RawURLEncoding.EncodeToString([]byte(claims)) + ".c2ln"
	}
	now := time.Now().Unix()
	for _, test := range []struct {
		token       string
		wantRefresh bool
	}{
		{jwt(fmt.Sprintf(`{"exp":%d}`, now+3600)), false},
		{jwt(fmt.Sprintf(`{"exp":%d}`, now+5)), true},
		{jwt(fmt.Sprintf(`{"exp":%d.5}`, now-5)), true},
		{jwt(`{"sub":"alice"}`), false},
		{jwt(`{"exp":"tomorrow"}`), false},
		{"e30.%.c2ln", false}, // the claims are not valid base64
		{"opaque", false},
		{"", false},
	} {
		var refreshArgs []bool
		cache := newTokenCache(func(_ context.Context, refresh bool) (string, error) {
			refreshArgs = append(refreshArgs, refresh)
			return test.token, nil
		}, maxTokenWait)
		require.NoError(t, cache.get(t.Context(), "").err)
		// The cache refreshes a token by calling the source a second time, with refresh set.
		require.Equal(t, test.wantRefresh, len(refreshArgs) == 2 && refreshArgs[1], test.token)
	}
}

func TestTokenCache_AbandonsHungSource(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		cache := newTokenCache(func(context.Context, bool) (string, error) {
			if time.Since(start) > 0 {
				return "new", nil
			}
			time.Sleep(time.Minute)
			return "late", nil
		}, maxTokenWait)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		err := cache.get(ctx, "").err
		require.ErrorIs(t, err, context.DeadlineExceeded)
		err = cache.get(t.Context(), "").err
		require.NoError(t, err)
		require.Equal(t, maxTokenWait, time.Since(start), "calls may overlap only after the timeout")
		time.Sleep(time.Minute)
		require.Equal(t, "new", cache.latestToken)
	})
}

func TestTokenCache_LimitsEachCallOfSource(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := newTokenCache(func(_ context.Context, refresh bool) (string, error) {
			time.Sleep(maxTokenWait - time.Second)
			if refresh {
				return "new", nil
			}
			return "e30.eyJleHAiOjF9.c2ln", nil // the claims are {"exp":1}
		}, maxTokenWait)
		result := cache.get(t.Context(), "")
		require.NoError(t, result.err)
		require.Equal(t, "new", result.token)
	})
}

func TestTokenCache_ReportsPanic(t *testing.T) {
	cache := newTokenCache(func(context.Context, bool) (string, error) { panic("no key") }, maxTokenWait)
	err := cache.get(t.Context(), "").err
	require.ErrorContains(t, err, "no key")
}

func TestTokenCache_WaitHonorsContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := newTokenCache(func(ctx context.Context, _ bool) (string, error) {
			<-ctx.Done()
			return "", ctx.Err()
		}, maxTokenWait)
		blockingCtx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go cache.get(blockingCtx, "")
		synctest.Wait()
		ctx, cancelShort := context.WithTimeout(t.Context(), time.Second)
		defer cancelShort()
		err := cache.get(ctx, "").err
		require.ErrorIs(t, err, context.DeadlineExceeded)
	})
}
