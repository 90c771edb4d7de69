package backlog

import (
	"cmp"
	"strings"
)

// The reserved streams. Only the store writes to them. In all other respects they are ordinary
// streams.
const (
	// FeedChannel holds the feeds. The scope is the name of the channel whose frames are copied.
	FeedChannel = ReservedPrefix + "feed"
	// RevocationChannel has one stream, with the empty scope.
	RevocationChannel = ReservedPrefix + "revocations"
	// PresencePrefix, followed by a channel's name, is the channel that holds the presence
	// changes of that channel's streams, scope by scope.
	PresencePrefix = ReservedPrefix + "presence."
)

// Presence returns the stream that carries the changes to n's members.
func (n StreamName) Presence() StreamName {
	return StreamName{Channel: PresencePrefix + n.Channel, Scope: n.Scope}
}

// ValidateReadable is like Validate, but also rejects a reserved name that no feature uses.
func (n StreamName) ValidateReadable() error {
	switch n.Channel {
	case FeedChannel:
		if source := strings.TrimPrefix(n.Scope, PresencePrefix); source == "" || IsReserved(source) {
			return &LimitError{"scope", "must be the name of the channel whose feed to read"}
		}
		return n.Validate()
	case RevocationChannel:
		return checkName("scope", n.Scope, 0)
	default:
		return cmp.Or(n.Validate(), StreamName{Channel: strings.TrimPrefix(n.Channel, PresencePrefix)}.ValidateUnreserved())
	}
}
