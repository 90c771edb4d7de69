package auth

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestCache_HonorsTokenExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v := newVerifier(t, Config{Keys: secretSigner().keys(t, ""), Leeway: 10 * time.Second})
		token := secretSigner().sign(t, claim("exp", time.Now().Add(20*time.Second).Unix()))
		first, err := v.Verify(t.Context(), token)
		require.NoError(t, err)
		time.Sleep(30*time.Second - time.Nanosecond) // just under the token's 20 s lifetime plus the 10 s leeway
		second, err := v.Verify(t.Context(), token)
		require.NoError(t, err)
		require.Same(t, first, second, "the identity must come from the cache")
		time.Sleep(time.Nanosecond)
		assert.ErrorIs(t, tryVerify(t, v, token), ErrExpired)
	})
}

// Cache entries expire so that a token stops being accepted after its signing key is
// removed.
func TestCache_EntriesExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v := newVerifier(t, Config{Keys: secretSigner().keys(t, "")})
		token := secretSigner().sign(t)
		_, err := v.Verify(t.Context(), token)
		require.NoError(t, err)
		v.keys = ed25519Signer().keys(t, "")
		time.Sleep(cacheTTL - time.Nanosecond)
		assert.NoError(t, tryVerify(t, v, token))
		time.Sleep(time.Nanosecond)
		assert.ErrorIs(t, tryVerify(t, v, token), ErrInvalid)
	})
}

func TestCache_IsBounded(t *testing.T) {
	t.Parallel()
	var c cache
	now := time.Now()
	hash := func(i int) (h tokenHash) {
		h[0], h[1], h[2] = byte(i), byte(i>>8), byte(i>>16)
		return h
	}
	frequentlyUsed := &Identity{}
	c.put(hash(0), frequentlyUsed, now)
	for i := 1; i < 3*cacheGenerationSize; i++ {
		c.put(hash(i), &Identity{}, now)
		require.Equal(t, frequentlyUsed, c.get(hash(0), now))
		require.LessOrEqual(t, len(c.newer)+len(c.older), 2*cacheGenerationSize)
	}
	require.Nil(t, c.get(hash(1), now), "an unused entry must be evicted")
}

func BenchmarkVerify(b *testing.B) {
	for _, s := range []signer{secretSigner(), rsaSigner(), p256Signer(), ed25519Signer()} {
		v := newVerifier(b, Config{Keys: s.keys(b, "")})
		token := s.sign(b)
		b.Run(s.method.Alg()+"/uncached", func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				if _, err := v.verify(b.Context(), token); err != nil {
					b.Fatal(err)
				}
			}
		})
		b.Run(s.method.Alg()+"/cached", func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				if _, err := v.Verify(b.Context(), token); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
