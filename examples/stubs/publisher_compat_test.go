//go:build e2e && compat

package stubs

import (
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

func TestPublisher_KeepsOrderThroughDatabaseRestart(t *testing.T) {
	t.Parallel()
	db := servicetest.NewPostgreSQL(t)
	r := servicetest.Start(t, db.URL)
	address, accept := interceptPipelines(t, r)
	publisher := newProject(t).start(address, "publisher.py", "orders", "1", "--count", "4")
	call := accept()
	call.reply(call.submit(call.request()))
	db.Server.Stop("fast")
	rejection := call.submit(call.request())
	require.NotNil(t, rejection.GetError())
	db.Server.StartAgain()
	clienttest.Publish(t, clienttest.New(t, r.Addr), "other", "the replica has recovered")
	call.submit(call.request())
	call.reply(rejection)
	accept().forwardAll()
	requirePublished(t, r, publisher, 4)
}

func TestPublisher_ReplacesSilentCall(t *testing.T) {
	t.Parallel()
	r, p := servicetest.Start(t, "sqlite::memory:"), newProject(t)
	p.replace("common.py", "SILENCE_TIMEOUT = 60", "SILENCE_TIMEOUT = 3")
	address, accept := interceptPipelines(t, r)
	publisher := p.start(address, "publisher.py", "orders", "1", "--count", "3")
	call := accept()
	call.reply(call.submit(call.request()))
	accept().forwardAll()
	requirePublished(t, r, publisher, 3)
}

func TestPublisher_KeepsIdleCall(t *testing.T) {
	t.Parallel()
	r, p := servicetest.Start(t, "sqlite::memory:"), newProject(t)
	p.replace("common.py", "SILENCE_TIMEOUT = 60", "SILENCE_TIMEOUT = 3")
	publisher := p.start(r.Addr, "publisher.py", "orders", "1", "--count", "2", "--interval", "5")
	requirePublished(t, r, publisher, 2)
	require.NotContains(t, publisher.Log(), "reconnecting")
}

func TestPublisher_ReplacesCallThatEndedWhileIdle(t *testing.T) {
	t.Parallel()
	r := servicetest.Start(t, "sqlite::memory:")
	address, accept := interceptPipelines(t, r)
	publisher := newProject(t).start(address, "publisher.py", "orders", "1", "--count", "2", "--interval", "2")
	call := accept()
	call.reply(call.submit(call.request()))
	call.end(status.Error(codes.Unavailable, "read timeout"))
	accept().forwardAll()
	requirePublished(t, r, publisher, 2)
}

func TestPublisher_FailsOnOversizedMessage(t *testing.T) {
	t.Parallel()
	r, p := servicetest.Start(t, "sqlite::memory:"), newProject(t)
	p.replace("publisher.py", `f"frame {number}".encode()`, "bytes(9 << 20)")
	publisher := p.start(r.Addr, "publisher.py", "orders", "1", "--count", "1")
	require.EqualError(t, publisher.AwaitExit(t.Context()), "exit status 1")
	require.Contains(t, publisher.Log(), "RESOURCE_EXHAUSTED")
}
