package listener

import (
	"errors"
	"strings"
	"testing"
	"time"
	"unsafe"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
)

var testKey = Key{ID: 12, Secret: []byte("0123456789abcdef0123456789abcdef")}

func frameAnnouncement(sequence uint64, payload []byte, headers map[string]string) backlog.Announcement {
	return announcement(backlog.AnnounceFrame, 5, sequence, func(a *backlog.Announcement) {
		a.Frame.ContentType, a.Frame.EventType, a.Frame.Headers, a.Frame.Payload = "text/plain", "greeting", headers, payload
		a.Frame.Created = time.UnixMicro(1796000000123456).UTC()
	})
}

func announcement(kind backlog.AnnouncementKind, origin, sequence uint64, customize func(*backlog.Announcement)) backlog.Announcement {
	a := backlog.Announcement{
		Kind:        kind,
		Stream:      backlog.StreamName{Channel: "chat/messages", Scope: "räum 1"},
		StreamEpoch: 1<<62 + 3,
		Origin:      origin,
	}
	a.Frame.Position = backlog.Position{Epoch: a.StreamEpoch ^ origin, Sequence: sequence}
	customize(&a)
	return a
}

// ephemeralAnnouncement returns the announcement of an ephemeral frame that was published
// after a database restart. The origin is a number that changes at each restart: it is now
// 5, and was 7 when the stream's last durable frame was stored.
func ephemeralAnnouncement(sequence uint64, payload []byte) backlog.Announcement {
	return announcement(backlog.AnnounceEphemeral, 5, sequence, func(a *backlog.Announcement) {
		a.Frame.Position.Epoch = a.StreamEpoch ^ 7
		a.Frame.Ephemeral = true
		a.Frame.ContentType, a.Frame.EventType, a.Frame.Payload = "text/plain", "grüße", payload
		a.Frame.Headers = map[string]string{"a": "tab\t line\n quote\" ü"}
		a.Frame.Created = time.UnixMicro(1796000000123456).UTC()
	})
}

// sampleEnvelope contains every kind of entry.
func sampleEnvelope() Envelope {
	allBytes := make([]byte, 256)
	for i := range allBytes {
		allBytes[i] = byte(i)
	}
	return Envelope{
		KeyID: testKey.ID, Origin: 5, PID: 4242, Transaction: 1 << 40, Index: 1,
		Announcements: []backlog.Announcement{
			frameAnnouncement(1, allBytes, map[string]string{"a": "tab\t line\n quote\" ü", "b": ""}),
			frameAnnouncement(2, []byte{}, nil),
			announcement(backlog.AnnouncePointer, 5, 3, func(a *backlog.Announcement) {
				a.RowID = "7d444840-9dc0-11d1-b245-5ffdce74fad2"
				a.Stream.Scope = ""
			}),
			announcement(backlog.AnnounceClosed, 9, 3, func(*backlog.Announcement) {}),
			ephemeralAnnouncement(0, allBytes),
			announcement(backlog.AnnounceSealed, 9, 3, func(*backlog.Announcement) {}),
		},
		Parts: []Part{
			{Offset: 0, ID: 1<<64 - 1, Number: 1, Total: 1<<32 - 1, Chunk: "E\tä\t\t"},
			{Offset: 3, ID: 1, Number: 7, Total: 7},
			{Offset: 5, ID: 2, Number: 1, Total: 2, Chunk: "x"},
		},
		Resync: true,
	}
}

func TestEnvelope_RoundTrip(t *testing.T) {
	want := sampleEnvelope()
	got, err := decodeEnvelope(encodeEnvelope(testKey, want))
	require.NoError(t, err)
	require.Equal(t, want, got)
}

func TestEnvelope_TextFormat(t *testing.T) {
	e := Envelope{KeyID: 1, Origin: 2, PID: 3, Transaction: 4, Index: 1, Announcements: []backlog.Announcement{
		announcement(backlog.AnnounceFrame, 2, 8, func(a *backlog.Announcement) {
			a.Frame.Created = time.UnixMicro(99).UTC()
			a.Frame.ContentType, a.Frame.EventType, a.Frame.Headers, a.Frame.Payload = "t", "e", map[string]string{"k": "v"}, []byte("hi")
		}),
		announcement(backlog.AnnounceClosed, 6, 8, func(*backlog.Announcement) {}),
	}}
	want := "F1\t1\t" + newSigner([]byte("secret")).digest("F1\t1\t", "2\t3\t4\t1\nD\tchat/messages\träum 1\t4611686018427387907\t8\t99\tt\te\t{\"k\":\"v\"}\taGk=\nC\tchat/messages\träum 1\t4611686018427387907\t8\t6") +
		"\t2\t3\t4\t1\nD\tchat/messages\träum 1\t4611686018427387907\t8\t99\tt\te\t{\"k\":\"v\"}\taGk=\nC\tchat/messages\träum 1\t4611686018427387907\t8\t6"
	require.Equal(t, want, encodeEnvelope(Key{ID: 1, Secret: []byte("secret")}, e))
	// RFC 4231, test case 2.
	require.Equal(t, "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843", newSigner([]byte("Jefe")).digest("what do ya want ", "for nothing?"))
}

func TestEnvelope_EphemeralTextFormat(t *testing.T) {
	a := announcement(backlog.AnnounceEphemeral, 2, 8, func(a *backlog.Announcement) {
		a.Frame.Position.Epoch = a.StreamEpoch ^ 6
		a.Frame.Ephemeral, a.Frame.Created = true, time.UnixMicro(99).UTC()
		a.Frame.ContentType, a.Frame.EventType, a.Frame.Headers, a.Frame.Payload = "t", "e", map[string]string{"k": "v"}, []byte("hi")
	})
	e := Envelope{Origin: 2, PID: 3, Transaction: 4, Index: 1, Announcements: []backlog.Announcement{a}, Parts: []Part{{Offset: 1, ID: 1, Number: 2, Total: 3, Chunk: "a\tb"}}}
	want := "2\t3\t4\t1\nE\tchat/messages\träum 1\t4611686018427387907\t8\t6\t99\tt\te\t{\"k\":\"v\"}\taGk=\nS\t1\t2\t3\ta\tb"
	require.True(t, strings.HasSuffix(encodeEnvelope(testKey, e), "\t"+want))
}

// The SQL functions compute the HMAC with nested sha256() calls, and the Go signer must give
// the same result. 0x5c and 0x36 are the outer and inner pad bytes from RFC 2104.
func TestSigner_MatchesSQL(t *testing.T) {
	t.Parallel()
	db := pgtest.Dial(t, pgtest.NewDatabase(t))
	pad := func(mask byte) []byte {
		p := make([]byte, 64)
		copy(p, testKey.Secret)
		for i := range p {
			p[i] ^= mask
		}
		return p
	}
	for _, text := range []string{"", "F1\t12\t", "grüße\nzwei"} {
		got := pgtest.Query[string](t, db, "select encode(sha256($1::bytea || sha256($2::bytea || convert_to($3, 'UTF8'))), 'hex')", pad(0x5c), pad(0x36), text)
		require.Equal(t, newSigner(testKey.Secret).digest("", text), got, text)
	}
}

// A newer version may append fields to a line ("new" below) or add entry kinds ("Z" and
// "HZ"). The decoder must ignore both.
func TestDecodeEnvelope_ForwardCompatible(t *testing.T) {
	got, err := decodeEnvelope("F1\t1\tdigest\t2\t3\t4\t1\tnew\nZ\twhat ever\nC\tc\ts\t8\t9\t10\tnew\nD\tc\ts\t8\t9\t99\t\t\t\taGk=\tnew\nH\tnew\nHZ\nE\tc\ts\t8\t9\t7\t99\t\t\t\taGk=\tnew\nP\tc\ts\t8\t9\tid\tnew")
	require.NoError(t, err)
	require.Equal(t, 2, got.UnknownEntries)
	require.True(t, got.Resync)
	require.Len(t, got.Announcements, 4)
	require.Equal(t, "hi", string(got.Announcements[1].Frame.Payload))
	require.Equal(t, "hi", string(got.Announcements[2].Frame.Payload))
	require.Equal(t, "id", got.Announcements[3].RowID)
}

// The first letter of each entry is its kind: D is a durable frame, P is a pointer to a
// stored frame, C reports a closed stream, E is an ephemeral frame, and S is one part of a
// split entry. See Envelope for the fields.
func TestDecodeEnvelope_Malformed(t *testing.T) {
	header := "F1\t1\tdigest\t2\t3\t4\t1"
	for name, test := range map[string]struct {
		payload string
		want    error
	}{
		"empty":                  {"", ErrMalformed},
		"text":                   {"hello", ErrMalformed},
		"JSON":                   {`{"a":1}`, ErrMalformed},
		"other version":          {"F2\t1\tdigest\t2\t3\t4\t1", ErrUnknownVersion},
		"much later version":     {"F12345\tx", ErrUnknownVersion},
		"no version":             {"F\tx", ErrMalformed},
		"version without fields": {"F1", ErrMalformed},
		"no digest":              {"F1\t1\t", ErrMalformed},
		"truncated header":       {"F1\t1\td\t2\t3\t4", ErrMalformed},
		"negative key ID":        {"F1\t-1\td\t2\t3\t4\t1", ErrMalformed},
		"origin above 2^63":      {"F1\t1\td\t9223372036854775808\t3\t4\t1", ErrMalformed},
		"process id above 2^32":  {"F1\t1\td\t2\t4294967296\t4\t1", ErrMalformed},
		"hexadecimal origin":     {"F1\t1\td\t0x2\t3\t4\t1", ErrMalformed},
		"truncated frame":        {header + "\nD\tc\ts\t8\t9\t99\t\t\t", ErrMalformed},
		"truncated pointer":      {header + "\nP\tc\ts\t8\t9", ErrMalformed},
		"truncated close":        {header + "\nC\tc\ts\t8\t9", ErrMalformed},
		"no channel":             {header + "\nC\t\ts\t8\t9\t10", ErrMalformed},
		"long scope":             {header + "\nC\tc\t" + strings.Repeat("s", 256) + "\t8\t9\t10", ErrMalformed},
		"invalid UTF-8":          {header + "\nC\t\xff\ts\t8\t9\t10", ErrMalformed},
		"negative sequence":      {header + "\nC\tc\ts\t8\t-9\t10", ErrMalformed},
		"huge sequence":          {header + "\nC\tc\ts\t8\t9223372036854775808\t10", ErrMalformed},
		"huge epoch":             {header + "\nP\tc\ts\t18446744073709551615\t9\tid", ErrMalformed},
		"bad base64":             {header + "\nD\tc\ts\t8\t9\t99\t\t\t\taGk", ErrMalformed},
		"base64 with CR":         {header + "\nD\tc\ts\t8\t9\t99\t\t\t\ta\rGk=", ErrMalformed},
		"bad headers":            {header + "\nD\tc\ts\t8\t9\t99\t\t\t[1]\taGk=", ErrMalformed},
		"truncated ephemeral":    {header + "\nE\tc\ts\t8\t9\t7\t99\t\t\taGk=", ErrMalformed},
		"ephemeral, bad origin":  {header + "\nE\tc\ts\t8\t9\tx\t99\t\t\t\taGk=", ErrMalformed},
		"ephemeral, huge origin": {header + "\nE\tc\ts\t8\t9\t9223372036854775808\t99\t\t\t\taGk=", ErrMalformed},
		"ephemeral, bad base64":  {header + "\nE\tc\ts\t8\t9\t7\t99\t\t\t\taGk", ErrMalformed},
		"ephemeral, bad headers": {header + "\nE\tc\ts\t8\t9\t7\t99\t\t\t{\taGk=", ErrMalformed},
		"ephemeral, bad time":    {header + "\nE\tc\ts\t8\t9\t7\t\t\t\t\taGk=", ErrMalformed},
		"ephemeral, no channel":  {header + "\nE\t\ts\t8\t9\t7\t99\t\t\t\taGk=", ErrMalformed},
		"truncated part":         {header + "\nS\t1\t1\t2", ErrMalformed},
		"part 0":                 {header + "\nS\t1\t0\t2\tx", ErrMalformed},
		"part after the last":    {header + "\nS\t1\t3\t2\tx", ErrMalformed},
		"too many parts":         {header + "\nS\t1\t1\t4294967296\tx", ErrMalformed},
		"part without an id":     {header + "\nS\t\t1\t2\tx", ErrMalformed},
		"bad time":               {header + "\nD\tc\ts\t8\t9\tnow\t\t\t\taGk=", ErrMalformed},
	} {
		_, err := decodeEnvelope(test.payload)
		require.ErrorIs(t, err, test.want, name)
	}
}

// A retained frame must not keep its 8 kB envelope in memory.
func TestDecodeEnvelope_CopiesStrings(t *testing.T) {
	b := []byte(encodeEnvelope(testKey, sampleEnvelope()))
	payload := string(b)
	e, err := decodeEnvelope(payload)
	require.NoError(t, err)
	sharesMemory := func(s string) bool {
		for i := 0; i+len(s) <= len(payload) && s != ""; i++ {
			if payload[i:i+len(s)] == s && unsafe.StringData(payload[i:]) == unsafe.StringData(s) {
				return true
			}
		}
		return false
	}
	for _, a := range e.Announcements {
		for _, s := range []string{a.Stream.Channel, a.Stream.Scope, a.Frame.ContentType, a.Frame.EventType, a.RowID} {
			require.False(t, sharesMemory(s), s)
		}
	}
}

func FuzzDecodeEnvelope(f *testing.F) {
	f.Add(encodeEnvelope(testKey, sampleEnvelope()))
	f.Add("F1\t1\tdigest\t2\t3\t4\t1\nZ\tx\nC\tc\ts\t8\t9\t10\tnew")
	f.Add("F1\t1\tdigest\t2\t3\t4\t1\nH\nH\tx\n")
	f.Add("F1\t1\tdigest\t2\t3\t4\t1\nE\tc\ts\t8\t9\t7\t99\t\t\t{\"k\":\"v\"}\taGk=\nS\t1\t1\t2\tE\tc")
	f.Add("F1\t1\tdigest\t2\t3\t4\t1\nS\t1\t4294967295\t4294967295\t\nS\t0\t1\t1\t")
	f.Add("F2\t")
	f.Add("F1\t0\t\t0\t0\t0\t0\nD\t0\t\t0\t0\t0\t\t\t{}\t")
	f.Fuzz(func(t *testing.T, payload string) {
		e, err := decodeEnvelope(payload)
		if err != nil {
			if !errors.Is(err, ErrMalformed) {
				require.ErrorIs(t, err, ErrUnknownVersion)
			}
			return
		}
		for _, a := range e.Announcements {
			require.NoError(t, a.Stream.Validate())
			require.LessOrEqual(t, a.Frame.Position.Epoch, uint64(backlog.MaxPositionValue))
			require.LessOrEqual(t, a.Frame.Position.Sequence, uint64(backlog.MaxPositionValue))
			if strings.ContainsAny(a.Frame.ContentType+a.Frame.EventType+a.RowID, "\t\n") {
				return // tabs and newlines are separators, so a field cannot contain them
			}
		}
		e.UnknownEntries = 0
		roundTripped, err := decodeEnvelope(encodeEnvelope(Key{ID: e.KeyID}, e))
		require.NoError(t, err)
		require.Len(t, roundTripped.Announcements, len(e.Announcements))
		require.Equal(t, e.Resync, roundTripped.Resync)
		require.Equal(t, e.Parts, roundTripped.Parts)
		for i := range e.Announcements {
			require.Equal(t, e.Announcements[i].Kind, roundTripped.Announcements[i].Kind)
			require.Equal(t, e.Announcements[i].Frame.Position, roundTripped.Announcements[i].Frame.Position)
			require.Equal(t, e.Announcements[i].Frame.Payload, roundTripped.Announcements[i].Frame.Payload)
		}
	})
}
