package haproxytest

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCountUp_IgnoresOrderOfReplicas(t *testing.T) {
	log := `
Server http/replica1 ('fanfare') is DOWN/READY (resolves again).
Server http/replica1 is UP, reason: Layer7 check passed, code: 200, check duration: 4ms. 2 active and 0 backup servers online.
Server http/replica2 is UP, reason: Layer7 check passed, code: 200, check duration: 2ms. 1 active and 0 backup servers online.
Server grpc/replica1 is UP, reason: Layer7 check passed, code: 200, check duration: 8ms. 1 active and 0 backup servers online.
`
	require.Equal(t, 2, CountUp(log, "http"))
	require.Equal(t, 1, CountUp(log, "grpc"))
	require.Equal(t, 0, CountUp(log, "ready"))

	log += `
Server http/replica1 is going DOWN for maintenance (No IP for server ). 0 active and 0 backup servers left.
Server http/replica2 is DOWN, reason: Layer7 timeout, check duration: 1001ms. 1 active and 0 backup servers left.
`
	require.Equal(t, 0, CountUp(log, "http"))
}
