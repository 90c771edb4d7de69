//go:build e2e

package conformance_test

import (
	"context"
	"math/rand/v2"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// presenceStep changes the members of a stream, bypassing the client under test.
type presenceStep struct {
	Scope string `json:"scope"`
	// Join maps the names of members to their info.
	Join  map[string]string `json:"join"`
	Leave []string          `json:"leave"`
	// Missed hides the change from the client's subscriptions.
	Missed bool `json:"missed"`
}

func (r *runner) watchPresence(s subscribeStep) {
	r.agent.send(message{"op": "watch_presence", "id": s.ID, "channel": r.channel, "scope": s.Scope, "join": s.Join})
}

// changePresence reports members as an edge does, so they leave without a grace period.
func (r *runner) changePresence(p presenceStep) {
	r.t.Helper()
	if r.presenceSequence++; r.presenceSequence == 1 {
		r.presenceHolder = 1 + rand.Uint64N(1<<62)
	}
	request := &fanfarev1.ReportPresenceRequest{Holder: r.presenceHolder, Sequence: r.presenceSequence}
	for name, info := range p.Join {
		request.Changes = append(request.Changes, &fanfarev1.PresenceChange{Channel: r.channel, Scope: p.Scope, Member: &fanfarev1.Member{Name: name, Info: info}})
	}
	for _, name := range p.Leave {
		request.Changes = append(request.Changes, &fanfarev1.PresenceChange{Channel: r.channel, Scope: p.Scope, Member: &fanfarev1.Member{Name: name}, Left: true})
	}
	if p.Missed {
		// Keep the client disconnected until the record of the change has been removed.
		defer r.disconnectAgent()()
	}
	r.callReplica(func(ctx context.Context, c fanfarev1.FanfareServiceClient) error {
		_, err := c.ReportPresence(ctx, request)
		return err
	})
	if p.Missed {
		pgtest.Exec(r.t, pgtest.Dial(r.t, r.cluster.databaseURL), "delete from fanfare.streams where channel = $1 and scope = $2", backlog.PresencePrefix+r.channel, p.Scope)
	}
}
