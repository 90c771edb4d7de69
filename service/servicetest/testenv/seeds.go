package testenv

import (
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
)

// RunSeeds runs test as one subtest for each seed from 0 up to normal, or up to long if
// FANFARE_LONG is set. The race detector is about ten times slower, so it gets a tenth of the
// seeds. A seed that fails logs the command that repeats it.
func RunSeeds(t *testing.T, normal, long uint64, test func(*testing.T, *rand.Rand)) {
	name, count := t.Name(), Scale(normal, long)
	if raceEnabled {
		count /= 10
	}
	for seed := range count {
		t.Run(strconv.FormatUint(seed, 10), func(t *testing.T) {
			t.Cleanup(func() {
				if t.Failed() {
					dir, _ := os.Getwd()
					// A seed fixes the steps, but not the order of the goroutines within one step.
					t.Logf("seed %d failed; repeat it with: FANFARE_LONG=1 go test -C %q -count 20 -failfast -run '^%s$/^%[1]d$'", seed, dir, name)
				}
			})
			test(t, rand.New(rand.NewPCG(seed, 0)))
		})
	}
}
