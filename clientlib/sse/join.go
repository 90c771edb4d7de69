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
//
// Experimental: this type may change in any release.
type Join struct {
	// Stream is the requested stream, which may be a stream of presence changes.
	Stream clientlib.Stream
	// Member and Info are the values of the parameters "member" and "join". They may be empty,
	// and the handler does not validate them.
	Member, Info string

	index int // of the stream in the request
}

// Presence lets one request join streams; see [Grant.Presence]. Its methods must not block.
// A *[clientlib.Error] with the reason INVALID_FIELD produces 400, and one with LIMIT_REACHED is
// passed on in a fanfare.reconnect event. Other errors are handled as for [Config.Authorize].
// With per_stream=true, an invalid, forbidden or failed join ends only its own stream.
//
// Experimental: this type may change in any release.
type Presence interface {
	// Authorize decides whether the request may make this join.
	Authorize(Join) error
	// Join starts an authorized join, after [Grant.Begin]. The membership calls wake, which
	// never blocks, when its status changes.
	Join(join Join, wake func()) (Membership, error)
}

// Membership is the result of [Presence.Join].
//
// Experimental: this type may change in any release.
type Membership interface {
	// Status reports whether the join is confirmed, which the response waits for. An error
	// after the response has started tells the client to reconnect later.
	Status() (confirmed bool, err error)
	// Leave is called once, when the connection ends or, with per_stream=true, the stream does.
	Leave()
}

// parseJoins returns a query's joins in the order of the streams. "join.N" overrides "join".
func parseJoins(query url.Values, streams []clientlib.Stream) (joins []Join, err error) {
	if err := checkIndexes(query, len(streams), joinField); err != nil {
		return nil, err
	}
	for name := range query {
		if field, _, _ := strings.Cut(name, "."); field == joinField || name == memberField {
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
			joins = append(joins, Join{Stream: stream, Member: query.Get(memberField), Info: query.Get(name), index: i})
		}
	}
	if len(joins) == 0 && query.Has(memberField) {
		return nil, badField(memberField, `has no effect without "join"`)
	}
	return joins, nil
}

// isNavigation reports whether a browser is loading the URL as a page. Browsers send Sec-Fetch-Mode
// only to HTTPS and loopback origins (W3C Fetch Metadata). They send the other header with every
// navigation (W3C Upgrade Insecure Requests), and not with EventSource or fetch.
func isNavigation(r *http.Request) bool {
	return r.Header.Get("Sec-Fetch-Mode") == "navigate" || r.Header.Get("Upgrade-Insecure-Requests") != ""
}

func (g Grant) authorizeJoins(r *http.Request, req *streamRequest) error {
	// Any site can link to this URL, and the browser then sends even a SameSite=Lax cookie.
	// Sec-Fetch-Site would not help, because a link in another application looks like a typed address.
	if len(req.joins) > 0 && isNavigation(r) {
		return &Rejection{Status: http.StatusForbidden, Message: "permission denied: a page navigation cannot join a stream; use EventSource or fetch"}
	}
	for _, join := range req.joins {
		if req.refusals[join.index] != nil {
			continue
		}
		var err error = &Rejection{Status: http.StatusForbidden, Message: "permission denied: this endpoint does not allow joining"}
		if g.Presence != nil {
			err = g.Presence.Authorize(join)
		}
		refusesOnlyStream := req.perStream && (isForbidden(err) || asInvalidField(err) != nil)
		if err != nil && !refusesOnlyStream {
			return err
		}
		req.refusals[join.index] = err
	}
	return nil
}

func (c *conn) join() error {
	for _, join := range c.request.joins {
		if c.request.refusals[join.index] != nil {
			continue
		}
		membership, err := c.grant.Presence.Join(join, c.wake)
		if err == nil {
			c.memberships[join.index] = membership
		} else if !c.endStream(join.index, err) {
			return err
		}
	}
	return nil
}

// joinStatus is like [Membership.Status] for the i-th stream, which may have no join.
func (c *conn) joinStatus(i int) (confirmed bool, err error) {
	if c.memberships[i] == nil {
		return true, nil
	}
	return c.memberships[i].Status()
}

// joined reports whether all joins are confirmed.
func (c *conn) joined() (all bool, err error) {
	all = true
	for i := range c.memberships {
		if confirmed, err := c.joinStatus(i); err == nil {
			all = all && confirmed
		} else if !c.endStream(i, err) {
			return false, err
		}
	}
	return all, nil
}

// respondToJoinError answers a client whose response has not started. Unless the join is invalid,
// the client is told to reconnect later.
func (c *conn) respondToJoinError(err error) {
	c.log.end(logReason(err))
	if invalid := asInvalidField(err); invalid != nil {
		c.handler.writeError(c.writer, http.StatusBadRequest, *invalid)
	} else if e, ok := errors.AsType[*clientlib.Error](err); ok && e.Reason == reasonLimitReached {
		c.respondWithReconnectMessage(reasonLimitReached, e.Message)
	} else {
		c.respondWithReconnect(reasonUnavailable)
	}
}
