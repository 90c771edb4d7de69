//go:build unix

package term

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

func TestAwaitHangUp_StopsWithPollOfMacOS(t *testing.T) {
	reader, writer, err := os.Pipe()
	require.NoError(t, err)
	defer reader.Close()
	defer writer.Close()
	stopReader, stopWriter, err := os.Pipe()
	require.NoError(t, err)
	defer stopReader.Close()
	require.NoError(t, stopWriter.Close())

	pollLikeMacOS := func(fds []unix.PollFd, _ int) (int, error) {
		for i := range fds {
			if fds[i].Events == 0 {
				fds[i].Fd = -1 // every system ignores a negative descriptor
			}
		}
		ready, err := unix.Poll(fds, 0)
		require.NotZero(t, ready, "poll would block forever")
		return ready, err
	}
	require.False(t, awaitHangUp(pollLikeMacOS, int32(writer.Fd()), int32(stopReader.Fd())))
}
