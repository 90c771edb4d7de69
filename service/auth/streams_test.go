package auth

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

func TestSubscribableStreams_AgreesWithAllows(t *testing.T) {
	t.Parallel()
	names := []string{"", "*", "a", "a*", "ab", "b", "f", "fanfare.", "fanfare.feed", "fanfare.revocations",
		"fanfare.presence.a", "fanfare.presence.a*", "fanfare.presence.b", "fanfare.presence.fanfare.feed"}
	random := rand.New(rand.NewPCG(1, 2))
	pattern := func() string { return names[random.IntN(len(names))] + []string{"", "*"}[random.IntN(2)] }
	permissions := func() (list []Permission) {
		for range random.IntN(4) {
			list = append(list, Permission{pattern(), pattern(), random.IntN(4) == 0, random.IntN(4) == 0})
		}
		return list
	}
	identities := []*Identity{nil, Trusted()}
	for range 500 {
		identities = append(identities, &Identity{permissions: Permissions{Subscribe: permissions(), Presence: permissions(), Edge: random.IntN(5) == 0}})
	}
	contains := func(ranges []backlog.NameRange, name string) bool {
		return slices.ContainsFunc(ranges, func(r backlog.NameRange) bool { return r.First <= name && name <= r.Last })
	}
	for _, identity := range identities {
		filter := identity.SubscribableStreams()
		for _, channel := range names[1:] {
			for _, scope := range names {
				selected := contains(filter.Channels, channel) && contains(filter.Scopes(channel), scope)
				require.Equal(t, identity.Allows(Subscribe, channel, scope), selected, "stream %q %q for %+v", channel, scope, identity)
			}
		}
	}
}
