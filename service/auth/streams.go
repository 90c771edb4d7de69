package auth

import (
	"fmt"
	"strings"

	"github.com/fanfare-io/fanfare/backlog"
)

// SubscribableStreams returns the streams on which [Identity.Allows] permits Subscribe, as ranges
// that a store can seek.
func (i *Identity) SubscribableStreams() backlog.StreamFilter {
	var channels []backlog.NameRange
	for _, p := range i.patternsFor(Subscribe) {
		channels = append(channels, nameRange(p.Channel, p.exactChannel))
	}
	for _, p := range i.patternsFor(Presence) {
		channels = append(channels, nameRange(backlog.PresencePrefix+p.Channel, p.exactChannel))
	}
	if i.AllowsAny(Edge) {
		channels = append(channels, backlog.ExactName(backlog.RevocationChannel), backlog.NamesWithPrefix(backlog.PresencePrefix))
	}
	return backlog.StreamFilter{Channels: channels, Scopes: i.subscribableScopes}
}

func (i *Identity) subscribableScopes(channel string) []backlog.NameRange {
	source, isPresence := strings.CutPrefix(channel, backlog.PresencePrefix)
	switch {
	case !isPresence && channel != backlog.RevocationChannel:
		return i.grantedScopes(Subscribe, channel)
	case i.AllowsAny(Edge):
		return []backlog.NameRange{backlog.NamesWithPrefix("")}
	case isPresence:
		return i.grantedScopes(Presence, source)
	default:
		return nil
	}
}

func (i *Identity) grantedScopes(a Action, channel string) []backlog.NameRange {
	var scopes []backlog.NameRange
	for _, p := range i.patternsFor(a) {
		if i.matchesChannel(p, channel) {
			scopes = append(scopes, nameRange(p.Scope, p.exactScope))
		}
	}
	return scopes
}

// nameRange returns the names that matches accepts.
func nameRange(pattern string, exact bool) backlog.NameRange {
	if prefix, ok := strings.CutSuffix(pattern, "*"); ok && !exact {
		return backlog.NamesWithPrefix(prefix)
	}
	return backlog.ExactName(pattern)
}

// AllowsPrefix reports whether one subscribe pattern matches every stream that prefix could select.
func (i *Identity) AllowsPrefix(prefix backlog.Prefix) bool {
	for _, p := range i.patternsFor(Subscribe) {
		granted, isWildcard := strings.CutSuffix(p.Scope, "*")
		if isWildcard && !p.exactScope && strings.HasPrefix(prefix.ScopePrefix, granted) && i.matchesChannel(p, prefix.Channel) {
			return !backlog.IsReserved(prefix.Channel)
		}
	}
	return false
}

// PrefixDeniedMessage tells a client why [Identity.AllowsPrefix] has refused a prefix.
func PrefixDeniedMessage(prefix backlog.Prefix) string {
	return fmt.Sprintf(`permission denied: token lacks "subscribe" on channel %q, scope %q`, prefix.Channel, prefix.ScopePrefix+"*")
}
