//go:build unix

package turns

import (
	"os"
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// With runtime.Gosched, the reader would run only at the runtime's own poll, every 10 ms.
func TestYield_RunsGoroutineWithInput(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	r, w, err := os.Pipe()
	require.NoError(t, err)
	defer r.Close()
	defer w.Close()

	const trials = 100
	served := 0
	for range trials {
		read := make(chan error, 1)
		go func() {
			_, err := r.Read(make([]byte, 1))
			read <- err
		}()
		runtime.Gosched() // lets the reader block
		_, err := w.Write([]byte{0})
		require.NoError(t, err)
		sharedPipe().skipUntil = time.Time{} // a busy machine can make any poll slow
		yield()
		runtime.Gosched() // the poll wakes both goroutines, in either order
		served += len(read)
		require.NoError(t, <-read)
	}
	require.Greater(t, served, trials/2, "the scheduler promises no order, but most trials must succeed")
}

// A full pipe would block every broadcast forever.
func TestYield_DoesNotFillPipe(t *testing.T) {
	for range 10 {
		sharedPipe().skipUntil = time.Time{}
		yield()
	}
	n, err := sharedPipe().r.Read(make([]byte, 10))
	require.NoError(t, err)
	require.Equal(t, 1, n)
}
