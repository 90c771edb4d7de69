package auth

import (
	"context"
	"encoding/json"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestIdentity_Patterns(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		channel, scope string
		allowed        [][2]string // {channel, scope} pairs
		denied         [][2]string
	}{
		{"chat", "lobby", [][2]string{{"chat", "lobby"}}, [][2]string{{"chat", "lobby2"}, {"chat", "lobb"}, {"chat", ""}, {"chat2", "lobby"}, {"Chat", "lobby"}, {"", "lobby"}}},
		{"chat", "", [][2]string{{"chat", ""}}, [][2]string{{"chat", "lobby"}, {"chat", "*"}}},
		{"chat/*", "lobby", [][2]string{{"chat/", "lobby"}, {"chat/a", "lobby"}, {"chat/a/b", "lobby"}, {"chat/*", "lobby"}}, [][2]string{{"chat", "lobby"}, {"chat/a", "lobby/a"}, {"xchat/a", "lobby"}}},
		{"chat*", "*", [][2]string{{"chat", ""}, {"chatter", "x"}, {"chat/a", "y"}}, [][2]string{{"cha", ""}, {"", ""}}},
		{"*", "*", [][2]string{{"chat", "lobby"}, {"x", ""}, {"*", "*"}, {"fanfare", "fanfare.x"}}, [][2]string{{"fanfare.feed", ""}}},
		{"fanfare.*", "*", nil, [][2]string{{"fanfare.feed", ""}}},
		{"fanfare.feed", "*", [][2]string{{"fanfare.feed", "x"}}, nil},
		{"*", "tenant-1/*", [][2]string{{"chat", "tenant-1/"}, {"x", "tenant-1/y"}}, [][2]string{{"chat", "tenant-1"}, {"chat", "tenant-10/y"}, {"chat", "x/tenant-1/"}}},
		{"a*b", "*", [][2]string{{"a*b", "x"}}, [][2]string{{"ab", "x"}, {"axb", "x"}, {"a*bc", "x"}}},
		{"a**", "*", [][2]string{{"a*", "x"}, {"a*b", "x"}}, [][2]string{{"a", "x"}, {"ab", "x"}}},
		{"", "", nil, [][2]string{{"chat", ""}, {"chat", "lobby"}}},
		{".*", "[a-z]?", [][2]string{{".", "[a-z]?"}, {".x", "[a-z]?"}}, [][2]string{{"chat", "a"}, {"chat", "[a-z]?"}}},
		{"%", "_", nil, [][2]string{{"chat", "a"}}},
	} {
		patterns := []Permission{{Channel: "other", Scope: "none"}, {Channel: c.channel, Scope: c.scope}}
		for action, p := range map[Action]Permissions{
			Subscribe: {Subscribe: patterns}, Publish: {Publish: patterns}, Enqueue: {Enqueue: patterns}, Work: {Work: patterns},
			Ephemeral: {Ephemeral: patterns}, Presence: {Presence: patterns},
		} {
			identity := &Identity{permissions: p}
			for _, s := range c.allowed {
				require.True(t, identity.Allows(action, s[0], s[1]), "action %v: pattern %q must allow stream %q", action, patterns[1], s)
			}
			for _, s := range c.denied {
				require.False(t, identity.Allows(action, s[0], s[1]), "action %v: pattern %q must deny stream %q", action, patterns[1], s)
			}
			for other := Action(0); other <= Edge+1; other++ {
				implied := other == action || action == Publish && other == Ephemeral
				readsChanges := action == Presence && other == Subscribe
				require.Equal(t, implied, identity.Allows(other, "other", "none"), "action %v with permission %v", other, action)
				require.Equal(t, implied || readsChanges, identity.AllowsAny(other), "action %v with permission %v", other, action)
			}
			require.True(t, identity.AllowsAny(action), "pattern %q", patterns[1])
		}
	}
}

func TestIdentity_PresenceAndRevocationStreams(t *testing.T) {
	t.Parallel()
	const changes, revocations = "fanfare.presence.chat", "fanfare.revocations"
	for _, c := range []struct {
		permissions, channel string
		want                 bool
	}{
		{`"presence": [{"channel": "chat", "scope": "lobby"}]`, changes, true},
		{`"presence": [{"channel": "ch*", "scope": "*"}]`, changes, true},
		{`"presence": [{"channel": "chat", "scope": "kitchen"}]`, changes, false},
		{`"presence": [{"channel": "*", "scope": "*"}]`, "chat", false},
		{`"presence": [{"channel": "*", "scope": "*"}]`, revocations, false},
		{`"presence": [{"channel": "*", "scope": "*"}]`, "fanfare.presence.fanfare.feed", false},
		{`"subscribe": [{"channel": "*", "scope": "*"}]`, changes, false},
		{`"subscribe": [{"channel": "fanfare.presence.chat", "scope": "*"}]`, changes, false},
		{`"subscribe": [{"channel": "fanfare.revocations", "scope": "*"}], "admin": true`, revocations, false},
		{`"edge": true`, changes, true},
		{`"edge": true`, revocations, true},
		{`"edge": true`, "chat", false},
		{`"edge": true`, "fanfare.feed", false},
	} {
		fromClaim := must(signAndVerifyClaims(t, Config{}, `"fanfare": {`+c.permissions+`}`))
		fromRule := must(signAndVerifyClaims(t, Config{Rules: must(ParseRules([]byte(`[{` + c.permissions + `}]`)))}, `"sub": "a"`))
		for _, identity := range []*Identity{fromClaim, fromRule} {
			require.Equal(t, c.want, identity.Allows(Subscribe, c.channel, "lobby"), "%+v", c)
			require.False(t, identity.Allows(Ephemeral, c.channel, "lobby"), "%+v", c)
		}
	}
}

func TestTrusted_AllowsReservedChannels(t *testing.T) {
	t.Parallel()
	require.True(t, Trusted().Allows(Subscribe, "fanfare.feed", ""))
}

func TestIdentity_DeniesByDefault(t *testing.T) {
	t.Parallel()
	for name, identity := range map[string]*Identity{"nil": nil, "without permissions": {}, "admin": {permissions: Permissions{Admin: true}}} {
		for _, a := range []Action{0, Subscribe, Publish, Enqueue, Work, Admin, Seal, Ephemeral, Presence, Edge, Edge + 1} {
			want := a == Admin && name == "admin"
			require.Equal(t, want, identity.Allows(a, "chat", ""), name)
			require.Equal(t, want, identity.AllowsAny(a), name)
		}
	}
	require.Nil(t, FromContext(context.Background()))
	trusted := Trusted()
	require.Same(t, trusted, FromContext(NewContext(context.Background(), trusted)))
}

func TestPermissions_UnmarshalJSON(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]Permissions{
		`{}`:                                     {},
		`{"subscribe":[]}`:                       {Subscribe: []Permission{}},
		`{"subscribe":[{"channel":"chat"}]}`:     {Subscribe: []Permission{{Channel: "chat"}}},
		`{"subscribe":[{"scope":"lobby"}]}`:      {Subscribe: []Permission{{Scope: "lobby"}}},
		`{"publish":null,"admin":true}`:          {Admin: true},
		`{"work":[{"channel":"a","scope":"*"}]}`: {Work: []Permission{{Channel: "a", Scope: "*"}}},
	} {
		var p Permissions
		require.NoError(t, json.Unmarshal([]byte(text), &p), text)
		require.Equal(t, want, p, text)
	}
}

func TestIdentity_Deadline(t *testing.T) {
	t.Parallel()
	expires := time.Unix(1000, 0)
	identity := &Identity{Expires: expires, leeway: time.Minute}
	for sinceExpiry, want := range map[time.Duration]bool{0: false, time.Minute - 1: false, time.Minute: true, time.Hour: true} {
		require.Equal(t, want, identity.Expired(expires.Add(sinceExpiry)))
	}
	require.Equal(t, expires.Add(time.Minute), identity.Deadline())
	var anonymous *Identity
	if anonymous.Expired(expires) || !anonymous.Deadline().IsZero() {
		t.Error("a nil identity must not expire")
	}
}

func TestIdentity_QuotaOwner(t *testing.T) {
	t.Parallel()
	callerID := func(fields string) string { return must(signAndVerifyClaims(t, Config{}, fields)).QuotaOwner().ID }
	require.Zero(t, Trusted().QuotaOwner())
	require.Equal(t, callerID(`"sub": "a"`), callerID(`"sub": "a", "fanfare": {"admin": true}`))
	// Each set of claims must produce a distinct, non-empty caller ID.
	seenIDs := []string{""}
	for _, fields := range []string{
		`"sub": "a"`, `"sub": "a", "iss": "b"`, `"sub": "a,iss:b"`, `"sub": ""`,
		`"fanfare": {"publish": [{"channel": "a"}]}`, `"fanfare": {"publish": [{"channel": "b"}]}`,
		`"fanfare": {"ephemeral": [{"channel": "a"}]}`, `"fanfare": {"presence": [{"channel": "a"}]}`, `"fanfare": {"edge": true}`,
	} {
		require.NotContains(t, seenIDs, callerID(fields))
		require.Equal(t, callerID(fields), callerID(fields+`, "iat": 1`), "renewing a token must not change the caller ID")
		seenIDs = append(seenIDs, callerID(fields))
	}
}
