package integration

import (
	"encoding/json"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/presence"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const testPresenceLease = 2 * time.Second

func shortGrace(c *servicetest.Config) { c.Service.Presence.Grace = time.Millisecond }

func shortPresenceLease(c *servicetest.Config) {
	c.PostgreSQL.PresenceLease, c.Service.Presence.RenewInterval = testPresenceLease, 100*time.Millisecond
}

func joining(name, info string) *fanfarev1.SubscribeRequest {
	request := live(testStream)
	request.Join = &fanfarev1.Member{Name: name, Info: info}
	return request
}

// followPresence requires that testStream has n members, and subscribes to their changes.
func (fx *fixture) followPresence(r *servicetest.Replica, n int) *subscription {
	fx.t.Helper()
	snapshot, err := r.Client.GetPresence(fx.ctx, &fanfarev1.GetPresenceRequest{Channel: testStream.Channel, Scope: testStream.Scope})
	require.NoError(fx.t, err)
	require.Len(fx.t, snapshot.GetMembers(), n)
	return fx.subscribeVia(r.Client, after(testStream.Presence(), toPosition(snapshot.GetPosition())))
}

// requireChanges requires the next presence changes, each of which is "+NAME", "~NAME" or "-NAME".
func (s *subscription) requireChanges(want ...string) {
	s.t.Helper()
	var got []string
	for len(got) < len(want) {
		var diff backlog.PresenceDiff
		require.NoError(s.t, json.Unmarshal(s.next(1)[0].GetPayload(), &diff))
		for _, m := range diff.Joined {
			got = append(got, "+"+m.Name)
		}
		for _, m := range diff.Updated {
			got = append(got, "~"+m.Name)
		}
		for _, name := range diff.Left {
			got = append(got, "-"+name)
		}
	}
	require.Equal(s.t, want, got)
}

// requireNoChanges lets a marker member join and leave through replica B.
func (fx *fixture) requireNoChanges(changes *subscription) {
	fx.t.Helper()
	fx.subscribe(joining("marker", "")).cancel()
	changes.requireChanges("+marker", "-marker")
}

func TestPresence_TwoTabs(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db, shortGrace)
		session := servicetest.NewSessionClient(fx.replicaB.Client)
		defer session.Close()
		first := fx.subscribeVia(fx.replicaA.Client, joining("ann", "1"))
		changes := fx.followPresence(fx.replicaB, 1)
		second := fx.subscribeVia(session, joining("ann", "2"))
		changes.requireChanges("~ann")
		first.cancel()
		if db.Has(servicetest.Replicas) {
			testenv.Eventually(t, "replica A reports its removal", func() bool { return fx.replicaA.Server.Presence().Stats().Members == 0 })
		}
		fx.requireNoChanges(changes)
		fx.publishAndExpectMarker(testStream, second)
		second.cancel()
		changes.requireChanges("-ann")
	})
}

func TestPresence_ReloadOnAnotherReplica(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), func(c *servicetest.Config) { c.Service.Presence.Grace = time.Hour })
	fx.replicaB = fx.startReplica(fx.db.URL, shortGrace)
	tab := fx.subscribeVia(fx.replicaA.Client, joining("ann", ""))
	changes := fx.followPresence(fx.replicaB, 1)
	tab.cancel()
	fx.requireNoChanges(changes)
	fx.subscribe(joining("ann", ""))
	fx.requireNoChanges(changes)
}

func TestPresence_RollingRestart(t *testing.T) {
	parallel(t)
	fx := newCluster(t, postgres(t), shortGrace, func(c *servicetest.Config) { c.Service.DrainDelay = -1 })
	fx.subscribeVia(fx.replicaA.Client, joining("ann", ""))
	changes := fx.followPresence(fx.replicaB, 1)
	require.NoError(t, fx.replicaA.Drain(fx.ctx))
	fx.requireNoChanges(changes)
	require.NoError(t, fx.replicaA.Stop())
	fx.subscribeVia(fx.startReplica(fx.db.URL).Client, joining("ann", ""))
	fx.requireNoChanges(changes)
}

// Only the members of the replica that died leave, although every lease ends during the outage.
func TestPresence_OutageAndDeadHolder(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), shortGrace, shortPresenceLease)
	proxy := fx.startWithPoolProxy()
	fx.subscribeVia(fx.replicaA.Client, joining("dead", ""))
	fx.subscribe(joining("ann", ""))
	changes := fx.followPresence(fx.replicaB, 2)

	require.NoError(t, fx.replicaA.Stop())
	proxy.Refuse()
	proxy.Cut()
	require.Equal(t, codes.Unavailable, status.Code(fx.subscribeError(joining("ann", ""))))
	time.Sleep(testPresenceLease * 5 / 4) // the outage
	proxy.Restore()
	changes.requireChanges("-dead")
	fx.requireNoChanges(changes)
}

func TestPresence_StreamFillsWhileHolderIsAway(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), shortPresenceLease)
	proxy := fx.startWithPoolProxy()
	ann := fx.subscribe(joining("ann", ""))
	changes := fx.followPresence(fx.replicaA, 1)
	proxy.Refuse()
	proxy.Cut()
	changes.requireChanges("-ann")

	var last *presence.Membership
	for i := range backlog.MaxMembers {
		var err error
		last, err = fx.replicaA.Server.Presence().Join(testStream, backlog.Member{Name: fmt.Sprint(i)}, nil)
		require.NoError(t, err)
	}
	testenv.Eventually(t, "the stream is full", func() bool {
		confirmed, _ := last.Status()
		return confirmed
	})
	proxy.Restore()
	require.Equal(t, codes.ResourceExhausted, status.Code(ann.readToEnd()))

	session := servicetest.NewSessionClient(fx.replicaA.Client)
	defer session.Close()
	_, err := fx.trySubscribe(fx.ctx, session, joining("ann", ""))
	require.Equal(t, codes.ResourceExhausted, status.Code(err))
	fx.followPresence(fx.replicaA, backlog.MaxMembers)
}
