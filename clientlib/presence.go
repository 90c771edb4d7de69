package clientlib

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// presencePrefix, followed by a channel's name, is the channel that carries the changes to
// the members of that channel's streams.
const presencePrefix = "fanfare.presence."

// Member is a user who is present on a stream.
type Member struct {
	// Name has 1 to 255 bytes of UTF-8 without control characters. With authentication, it is
	// the subject of the member's token.
	Name string `json:"name"`
	// Info has up to 1,024 bytes of UTF-8 without U+0000, often JSON. The member chooses it, so
	// do not trust it.
	Info string `json:"info"`
}

// PresenceChange is one change to a stream's members. It is also the JSON payload of the
// frames in the channel "fanfare.presence.CHANNEL". A name occurs in at most one list.
type PresenceChange struct {
	// Joined holds the new members.
	Joined []Member `json:"joined"`
	// Updated holds the members whose info changed.
	Updated []Member `json:"updated"`
	// Left holds the names of the members that left.
	Left []string `json:"left"`
	// Count is the number of members after the change.
	Count int `json:"count"`
}

// PresenceUpdate is a value yielded by [Client.WatchPresence]. Its lists are sorted bytewise
// by name and are never nil.
type PresenceUpdate struct {
	// PresenceChange is the difference from the previous update. In the first update, every
	// member has joined.
	PresenceChange
	// Members holds the current members.
	Members []Member `json:"members"`
}

// WithJoin makes the caller a member of the stream from before [Subscribed] until a grace
// period (10 s by default) after the subscription ends. The subscription joins again after
// each reconnect. With authentication, leave the name empty: it is the token's subject.
//
// Joining requires the presence permission. If the stream has 1,000 other members, the
// subscription ends with RESOURCE_EXHAUSTED and the reason LIMIT_REACHED. To change the info,
// start a new subscription and close the old one.
func WithJoin(member Member) SubscribeOption {
	return func(c *subscribeConfig) { c.join = &fanfarev1.Member{Name: member.Name, Info: member.Info} }
}

// GetPresence returns a stream's members, sorted bytewise by name. It requires the presence
// permission. Transient errors are retried until ctx is done.
func (c *Client) GetPresence(ctx context.Context, stream Stream) ([]Member, error) {
	members, _, err := c.loadPresence(ctx, stream)
	return members.sorted(), err
}

// loadPresence returns a stream's members and the position of the last change to them.
func (c *Client) loadPresence(ctx context.Context, stream Stream) (memberSet, Position, error) {
	if e := stream.validateStrings(); e != nil {
		return nil, Position{}, e
	}
	response, err := callUnary(ctx, c, readOnlyCall, c.stub.GetPresence, &fanfarev1.GetPresenceRequest{Channel: stream.Channel, Scope: stream.Scope})
	members := memberSet{}
	for _, m := range response.GetMembers() {
		members[m.GetName()] = m.GetInfo()
	}
	return members, positionFromProto(response.GetPosition()), err
}

// WatchPresence yields a stream's current members, and then an update for each change. If it
// misses changes, it reloads the members and yields the difference as one update. It requires
// only the presence permission, even with [WithJoin], which makes the caller a member until
// the loop ends.
//
// Iteration stops after the first error. Errors and retries are as for [Client.Subscribe].
func (c *Client) WatchPresence(ctx context.Context, stream Stream, options ...SubscribeOption) iter.Seq2[PresenceUpdate, error] {
	return func(yield func(PresenceUpdate, error) bool) {
		w := presenceWatch{client: c, stream: stream, options: options, retry: c.newRetryPolicy()}
		defer w.unsubscribe()
		var previous memberSet
		for {
			if err := w.advance(ctx); err != nil {
				yield(PresenceUpdate{}, err)
				return
			}
			if (previous == nil || !maps.Equal(previous, w.members)) && !yield(w.members.updateSince(previous), nil) {
				return
			}
			previous = maps.Clone(w.members)
		}
	}
}

// presenceWatch follows the members of one stream.
type presenceWatch struct {
	client  *Client
	stream  Stream
	options []SubscribeOption
	retry   retryPolicy

	members memberSet
	// changes delivers the changes to members. It is nil until the first load.
	changes *Subscription
}

// advance waits for the next event and brings w.members up to date with it.
func (w *presenceWatch) advance(ctx context.Context) error {
	if w.changes == nil {
		return w.reload(ctx)
	}
	event, err := w.changes.Next(ctx)
	if err != nil {
		// The watch has worked, so it outlasts a proxy's refusal even if this subscription has not.
		if !toError(err).mayBeProxyRefusal() {
			return err
		}
		if err := w.awaitRetry(ctx, err); err != nil {
			return err
		}
		return w.reload(ctx)
	}
	switch e := event.(type) {
	case *Frame:
		w.retry.onProgress()
		return w.members.apply(e.Payload)
	case *Gap, *Closed:
		// All watchers of a stream get the same event, so spread out their reloads.
		if !sleep(ctx, w.retry.backoff.next(0)) {
			return context.Cause(ctx)
		}
		return w.reload(ctx)
	default:
		return nil
	}
}

// reload loads the members and subscribes to later changes. The old subscription stays open
// until then, so that a caller who has joined does not leave during a slow reload.
func (w *presenceWatch) reload(ctx context.Context) error {
	for {
		members, position, err := w.client.loadPresence(ctx, w.stream)
		if err == nil {
			w.retry.onAccepted()
			w.unsubscribe()
			w.members = members
			w.changes = w.client.Subscribe(ctx, Stream{Channel: presencePrefix + w.stream.Channel, Scope: w.stream.Scope}, After(position), w.options...)
			return nil
		}
		if err := w.awaitRetry(ctx, err); err != nil {
			return err
		}
	}
}

// awaitRetry waits out the backoff after err, or returns the error that ends the watch.
func (w *presenceWatch) awaitRetry(ctx context.Context, err error) error {
	e := toError(err)
	delay, permanent := w.retry.onFailure(e)
	if permanent || errors.Is(err, ErrClosed) {
		return err
	}
	if ctx.Err() == nil {
		w.retry.logFailure("presence watch interrupted", e, delay, "stream", w.stream.String())
		sleep(ctx, delay)
	}
	return context.Cause(ctx)
}

func (w *presenceWatch) unsubscribe() {
	if w.changes != nil {
		_ = w.changes.Close()
	}
}

// memberSet maps the names of members to their info.
type memberSet map[string]string

func (s memberSet) sorted() []Member {
	members := make([]Member, 0, len(s))
	for _, name := range slices.Sorted(maps.Keys(s)) {
		members = append(members, Member{Name: name, Info: s[name]})
	}
	return members
}

// apply applies a JSON-encoded PresenceChange.
func (s memberSet) apply(payload []byte) error {
	var change PresenceChange
	if err := json.Unmarshal(payload, &change); err != nil {
		return fmt.Errorf("decode presence change: %w", err)
	}
	for _, m := range slices.Concat(change.Joined, change.Updated) {
		s[m.Name] = m.Info
	}
	for _, name := range change.Left {
		delete(s, name)
	}
	return nil
}

func (s memberSet) updateSince(previous memberSet) PresenceUpdate {
	members := s.sorted()
	change := PresenceChange{Joined: []Member{}, Updated: []Member{}, Left: []string{}, Count: len(members)}
	for _, m := range members {
		if info, ok := previous[m.Name]; !ok {
			change.Joined = append(change.Joined, m)
		} else if info != m.Info {
			change.Updated = append(change.Updated, m)
		}
	}
	for name := range previous {
		if _, ok := s[name]; !ok {
			change.Left = append(change.Left, name)
		}
	}
	slices.Sort(change.Left)
	return PresenceUpdate{PresenceChange: change, Members: members}
}
