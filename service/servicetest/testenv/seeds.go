package testenv

import (
	"hash/crc32"
	"iter"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const seedEnv = "FANFARE_TEST_SEED"

var processSeed = sync.OnceValues(func() (uint64, error) {
	switch text := os.Getenv(seedEnv); text {
	case "":
		return 0, nil
	case "random":
		return rand.Uint64N(1_000_000_000), nil
	default:
		return strconv.ParseUint(text, 10, 64)
	}
})

// Seed logs and returns the seed of this process. It is 0 unless FANFARE_TEST_SEED is a number or
// "random". A seed fixes a test's choices, but not the order in which its goroutines run.
func Seed(t testing.TB) uint64 {
	t.Helper()
	seed, err := processSeed()
	require.NoError(t, err, `%s must be a number or "random"`, seedEnv)
	t.Logf("%s=%d", seedEnv, seed)
	return seed
}

// Seeds returns count consecutive seeds, starting with [Seed].
func Seeds(t testing.TB, count uint64) iter.Seq[uint64] {
	t.Helper()
	first := Seed(t)
	return func(yield func(uint64) bool) {
		for i := range count {
			if !yield(first + i) {
				return
			}
		}
	}
}

// RunSeeds runs test as one subtest for each of normal [Seeds], or of long seeds if FANFARE_LONG is
// set. The race detector is about ten times slower, so it gets a tenth of the seeds. A seed that
// fails logs the command that repeats it.
func RunSeeds(t *testing.T, normal, long uint64, test func(*testing.T, *rand.Rand)) {
	name, count := t.Name(), Scale(normal, long)
	if raceEnabled {
		count /= 10
	}
	for seed := range Seeds(t, count) {
		t.Run(strconv.FormatUint(seed, 10), func(t *testing.T) {
			t.Cleanup(func() {
				if t.Failed() {
					dir, _ := os.Getwd()
					t.Logf("seed %d failed; repeat it with: %s=%[1]d go test -C %[3]q -count 20 -failfast -run '^%s$/^%[1]d$'", seed, seedEnv, dir, name)
				}
			})
			test(t, rand.New(rand.NewPCG(seed, 0)))
		})
	}
}

// Random is a random number generator that is safe for concurrent use.
type Random struct{ *rand.Rand }

// NewRandom returns a generator that depends only on [Seed] and the name of the test.
func NewRandom(t testing.TB) Random {
	t.Helper()
	return Random{rand.New(&lockedSource{source: rand.NewPCG(Seed(t), uint64(crc32.ChecksumIEEE([]byte(t.Name()))))})}
}

// Duration returns a duration from 0 up to limit, which must be positive and is excluded.
func (r Random) Duration(limit time.Duration) time.Duration {
	return time.Duration(r.Int64N(int64(limit)))
}

type lockedSource struct {
	mu     sync.Mutex
	source rand.Source
}

func (s *lockedSource) Uint64() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.source.Uint64()
}
