package sse

import (
	"errors"
	"net/http"
	"net/url"
	"strconv"
	"strings"

	"github.com/fanfare-io/fanfare/clientlib"
)

const (
	joinField   = "join"
	memberField = "member"
)

// Join is a request to be a member of a stream for as long as the connection lasts.
type Join struct {
	// Stream is the requested stream, which may be a stream of presence changes.
	Stream clientlib.Stream
	// Member and Info are the values of the parameters "member" and "join". They may be empty,
	// and the handler does not validate them.
	Member, Info string
}

// Presence lets one request join streams; see [Grant.Presence]. Its methods must not block.
// A *[clientlib.Error] with the reason INVALID_FIELD produces 400, and one with LIMIT_REACHED is
// passed on in a fanfare.reconnect event. Other errors are handled as for [Config.Authorize].
type Presence interface {
	// Authorize decides whether the request may make this join.
	Authorize(Join) error
	// Join starts an authorized join, after [Grant.Begin]. The membership calls wake, which
	// never blocks, when its status changes.
	Join(join Join, wake func()) (Membership, error)
}

// Membership is the result of [Presence.Join].
type Membership interface {
	// Status reports whether the join is confirmed, which the response waits for. An error at
	// any time tells the client to reconnect later.
	Status() (confirmed bool, err error)
	// Leave is called once, when the connection ends.
	Leave()
}

// parseJoins returns a query's joins in the order of the streams. "join.N" overrides "join".
func parseJoins(query url.Values, streams []clientlib.Stream) (joins []Join, err error) {
	for name := range query {
		suffix, indexed := strings.CutPrefix(name, joinField+".")
		if i, err := strconv.Atoi(suffix); indexed && (err != nil || i < 0 || i >= len(streams) || suffix != strconv.Itoa(i)) {
			return nil, badField(joinField, "has the invalid index %.32q; use join.0 to join.%d", suffix, len(streams)-1)
		}
		if indexed || name == joinField || name == memberField {
			if _, err := singleValue(query, name); err != nil {
				return nil, err
			}
		}
	}
	for i, stream := range streams {
		name := joinField + "." + strconv.Itoa(i)
		if !query.Has(name) {
			name = joinField
		}
		if query.Has(name) {
			joins = append(joins, Join{Stream: stream, Member: query.Get(memberField), Info: query.Get(name)})
		}
	}
	if len(joins) == 0 && query.Has(memberField) {
		return nil, badField(memberField, `has no effect without "join"`)
	}
	return joins, nil
}

func (g Grant) authorizeJoins(joins []Join) error {
	for _, join := range joins {
		if g.Presence == nil {
			return &Rejection{Status: http.StatusForbidden, Message: "permission denied: this endpoint does not allow joining"}
		}
		if err := g.Presence.Authorize(join); err != nil {
			return err
		}
	}
	return nil
}

func (c *conn) join() error {
	for _, join := range c.request.joins {
		membership, err := c.grant.Presence.Join(join, c.wake)
		if err != nil {
			return err
		}
		c.memberships = append(c.memberships, membership)
	}
	return nil
}

// joined reports whether all joins are confirmed.
func (c *conn) joined() (all bool, err error) {
	all = true
	for _, membership := range c.memberships {
		confirmed, err := membership.Status()
		if err != nil {
			return false, err
		}
		all = all && confirmed
	}
	return all, nil
}

func (c *conn) leave() {
	for _, membership := range c.memberships {
		membership.Leave()
	}
}

// respondToJoinError tells a client whose response has not started to reconnect later.
func (c *conn) respondToJoinError(err error) {
	if e, ok := errors.AsType[*clientlib.Error](err); ok && e.Reason == reasonLimitReached {
		c.respondWithReconnectMessage(reasonLimitReached, e.Message)
	} else {
		c.respondWithReconnect(reasonUnavailable)
	}
}
