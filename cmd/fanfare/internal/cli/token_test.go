package cli

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestToken_GrantsPermissions(t *testing.T) {
	t.Parallel()
	sh := newShell(t).withEnv("FANFARE_JWT_SECRET_FILE=dev="+tempFile(t, testSecret), "FANFARE_JWT_AUDIENCE=fanfare")
	s := sh.serve("--store", "sqlite::memory:", "--log-level", "debug")
	s.mustRun("health")
	for _, command := range []string{"streams", "subscribe c s"} {
		s.run(command).expectError(exitFailed, "UNAUTHENTICATED", "--token-file or FANFARE_TOKEN")
	}
	s.withToken(signToken(t, "--admin --jwt-audience other")).run("policy").expectError(exitFailed, "(UNAUTHENTICATED)", "replace the token in FANFARE_TOKEN")

	token := sh.mustRun("token --subscribe chat/* --publish chat/x=lobby")
	user := s.withEnv("FANFARE_TOKEN_FILE=" + tempFile(t, token))
	user.mustRun("publish chat/x lobby --data a")
	user.withInput("b\n").mustRun("publish chat/x lobby --lines")
	require.Equal(t, "a\nb\n", user.mustRun("subscribe chat/x lobby --count 2"))
	require.Contains(t, user.mustRun("streams"), "lobby")
	for _, command := range []string{"publish chat/x other", "publish chat/x other --lines", "subscribe orders 1", "close chat/x lobby", "policy", "task enqueue chat/x lobby"} {
		user.withInput("x\n").run(command).expectError(exitFailed, "(PERMISSION_DENIED)")
	}
	s.withToken(strings.TrimSpace(sh.mustRun("token --enqueue chat/x=lobby"))).mustRun("task enqueue chat/x lobby --data a")

	admin := s.withToken(strings.TrimSpace(sh.mustRun("token --admin")))
	admin.mustRun("policy")
	admin.mustRun("close chat/x lobby")
	admin.run("streams").expectError(exitFailed, "(PERMISSION_DENIED)")

	result := s.stop()
	for _, secret := range append(strings.Split(token, "."), testSecret) {
		require.NotContains(t, result.stdout+result.stderr, secret[:16])
	}
}

func TestToken_RaisesQuota(t *testing.T) {
	t.Parallel()
	// At 1 byte per second, a publish fails unless the token raises the quota.
	s := startServer(t, "--jwt-secret-file", tempFile(t, testSecret), "--quota-publish-rate", "1")
	s.withToken(signToken(t, "--publish *")).run("publish c s --data x --timeout 200ms").expectError(exitFailed)
	s.withToken(signToken(t, "--publish * --quota-publish-rate 1000")).mustRun("publish c s --data x")
}
