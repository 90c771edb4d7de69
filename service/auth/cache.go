package auth

import (
	"crypto/sha256"
	"sync"
	"time"
)

const (
	// cacheEntries is the capacity of one cache generation.
	cacheEntries = 8192
	// cacheAge is how long a verification is reused, and therefore how long a token can
	// outlive the removal of its key.
	cacheAge = time.Minute
)

// cache holds recently verified tokens, because checking a signature costs more than
// publishing a frame. It approximates LRU with two generations: when the newer one fills
// up, the older one is dropped.
type cache struct {
	mu           sync.Mutex
	newer, older map[tokenHash]cached
}

type tokenHash [sha256.Size]byte

type cached struct {
	identity *Identity
	verified time.Time
}

// get returns nil if the token was not verified within cacheAge.
func (c *cache) get(token tokenHash, now time.Time) *Identity {
	c.mu.Lock()
	defer c.mu.Unlock()
	found, ok := c.newer[token]
	if !ok {
		if found, ok = c.older[token]; ok {
			c.putLocked(token, found)
		}
	}
	if !ok || now.Sub(found.verified) >= cacheAge {
		return nil
	}
	return found.identity
}

func (c *cache) put(token tokenHash, identity *Identity, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.putLocked(token, cached{identity, now})
}

func (c *cache) putLocked(token tokenHash, entry cached) {
	if c.newer == nil || len(c.newer) >= cacheEntries {
		c.older, c.newer = c.newer, make(map[tokenHash]cached)
	}
	c.newer[token] = entry
}
