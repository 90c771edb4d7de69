package auth

import (
	"crypto/sha256"
	"sync"
	"time"
)

const (
	// cacheGenerationSize is the capacity of each of the cache's two maps (generations).
	cacheGenerationSize = 8192
	// cacheTTL is how long a verification result is reused, and therefore how long a token may
	// still be accepted after its signing key has been removed.
	cacheTTL = time.Minute
)

// cache holds recently verified tokens, because checking a signature costs more than
// publishing a frame. It approximates LRU with two generations: when the newer one fills
// up, the older one is dropped.
type cache struct {
	mu           sync.Mutex
	newer, older map[tokenHash]cacheEntry
}

type tokenHash [sha256.Size]byte

type cacheEntry struct {
	identity   *Identity
	verifiedAt time.Time
}

// get returns the token's cached identity, or nil if the token was not verified within
// cacheTTL.
func (c *cache) get(token tokenHash, now time.Time) *Identity {
	c.mu.Lock()
	defer c.mu.Unlock()
	entry, ok := c.newer[token]
	if !ok {
		if entry, ok = c.older[token]; ok {
			c.putLocked(token, entry)
		}
	}
	if !ok || now.Sub(entry.verifiedAt) >= cacheTTL {
		return nil
	}
	return entry.identity
}

func (c *cache) put(token tokenHash, identity *Identity, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.putLocked(token, cacheEntry{identity, now})
}

func (c *cache) putLocked(token tokenHash, entry cacheEntry) {
	if c.newer == nil || len(c.newer) >= cacheGenerationSize {
		c.older, c.newer = c.newer, make(map[tokenHash]cacheEntry)
	}
	c.newer[token] = entry
}
