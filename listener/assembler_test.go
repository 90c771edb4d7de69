package listener

import (
	"bytes"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

// sampleTransaction returns an envelope with both small and large entries. An entry is an
// encoded announcement. If it is too large for one NOTIFY payload, it is split into parts.
func sampleTransaction() Envelope {
	return Envelope{KeyID: testKey.ID, Origin: 5, PID: 4242, Transaction: 99, Index: 3, Announcements: []backlog.Announcement{
		frameAnnouncement(1, []byte("before"), nil),
		ephemeralAnnouncement(1, bytes.Repeat([]byte("large "), 40_000)),
		ephemeralAnnouncement(1, []byte("small")),
		frameAnnouncement(2, []byte("between"), nil),
		ephemeralAnnouncement(2, bytes.Repeat([]byte{0xff}, 6000)),
		ephemeralAnnouncement(2, bytes.Repeat([]byte{0}, 1<<20)),
		announcement(backlog.AnnounceClosed, 5, 2, func(*backlog.Announcement) {}),
	}}
}

func decodeAll(t testing.TB, payloads []string) []Envelope {
	t.Helper()
	var all []Envelope
	for _, p := range payloads {
		e, err := decodeEnvelope(p)
		require.NoError(t, err)
		all = append(all, e)
	}
	return all
}

func reassembleAll(a *assembler, envelopes []Envelope) (announcements []backlog.Announcement, brokenCount int) {
	for _, e := range envelopes {
		brokenCount += a.reassemble(&e, time.Now())
		announcements = append(announcements, e.Announcements...)
	}
	return announcements, brokenCount
}

func TestAssembler_JoinsSplitEntries(t *testing.T) {
	want := sampleTransaction()
	payloads := encodeTransaction(testKey, want)
	for _, p := range payloads {
		require.LessOrEqual(t, len(p), maxEnvelopeBytes)
		require.True(t, utf8.ValidString(p))
	}
	envelopes := decodeAll(t, payloads)
	for i, e := range envelopes {
		require.Equal(t, want.Index+uint64(i), e.Index, "envelope %d", i)
		require.LessOrEqual(t, len(e.Parts), 1, "envelope %d", i)
		if len(e.Parts) == 1 {
			require.Empty(t, e.Announcements, "envelope %d", i)
		}
	}
	first := envelopes[1].Parts[0]
	require.Equal(t, envelopes[1].Index, first.ID)
	require.EqualValues(t, 1, first.Number)
	a := newAssembler()
	got, brokenCount := reassembleAll(a, envelopes)
	require.Zero(t, brokenCount)
	require.Zero(t, a.text.Cap())
	require.Equal(t, want.Announcements, got)
}

func TestSplit_KeepsCharactersIntact(t *testing.T) {
	const text = "E\tgrüße\t世界\t🎺\tend"
	for size := utf8.UTFMax; size <= len(text)+1; size++ {
		var joined strings.Builder
		for _, p := range splitEntry(text, 1, size) {
			require.LessOrEqual(t, len(p.Chunk), size, p.Chunk)
			require.NotEmpty(t, p.Chunk, p.Chunk)
			require.True(t, utf8.ValidString(p.Chunk), p.Chunk)
			joined.WriteString(p.Chunk)
		}
		require.Equal(t, text, joined.String())
	}
}

// An entry is broken if its parts cannot be reassembled. The assembler must count such an
// entry, free its buffer, and still deliver the entries before and after it.
func TestAssembler_BrokenEntries(t *testing.T) {
	text := encodeEntry(ephemeralAnnouncement(1, []byte("broken")))
	part := func(transaction, id uint64, number, total uint32, chunk string) Envelope {
		return Envelope{Origin: 5, PID: 1, Transaction: transaction, Parts: []Part{{ID: id, Number: number, Total: total, Chunk: chunk}}}
	}
	frameEnvelope := Envelope{Origin: 5, PID: 1, Transaction: 7, Announcements: []backlog.Announcement{frameAnnouncement(1, nil, nil)}}
	frameThenPart := part(7, 1, 2, 2, text[9:])
	frameThenPart.Announcements, frameThenPart.Parts[0].Offset = []backlog.Announcement{frameAnnouncement(1, nil, nil)}, 1
	partFromOtherBackend := part(7, 1, 2, 2, text[9:])
	partFromOtherBackend.PID = 2
	halfLimitChunk := strings.Repeat("x", maxReassembledBytes/2)
	for name, test := range map[string]struct {
		envelopes         []Envelope
		wantBroken        int
		wantAnnouncements int
	}{
		"first part missing":            {[]Envelope{part(7, 1, 2, 4, "b"), part(7, 1, 3, 4, "c"), part(7, 1, 4, 4, "d")}, 1, 0},
		"middle part missing":           {[]Envelope{part(7, 1, 1, 4, "a"), part(7, 1, 3, 4, "c"), part(7, 1, 4, 4, "d")}, 1, 0},
		"last part missing":             {[]Envelope{part(7, 1, 1, 2, text[:9])}, 1, 0},
		"out of order":                  {[]Envelope{part(7, 1, 2, 2, text[9:]), part(7, 1, 1, 2, text[:9])}, 2, 0},
		"duplicate part":                {[]Envelope{part(7, 1, 1, 3, "a"), part(7, 1, 2, 3, "b"), part(7, 1, 2, 3, "b"), part(7, 1, 3, 3, "c")}, 1, 0},
		"different total":               {[]Envelope{part(7, 1, 1, 2, text[:9]), part(7, 1, 2, 3, text[9:])}, 1, 0},
		"interleaved entries":           {[]Envelope{part(7, 1, 1, 2, "a"), part(7, 2, 1, 1, text), part(7, 1, 2, 2, "b")}, 2, 1},
		"another entry's part":          {[]Envelope{part(7, 1, 1, 2, text[:9]), part(7, 2, 2, 2, text[9:])}, 2, 0},
		"different transaction":         {[]Envelope{part(7, 1, 1, 2, text[:9]), part(8, 1, 2, 2, text[9:])}, 2, 0},
		"different backend PID":         {[]Envelope{part(7, 1, 1, 2, text[:9]), partFromOtherBackend}, 2, 0},
		"frame between parts":           {[]Envelope{part(7, 1, 1, 2, text[:9]), frameEnvelope, part(7, 1, 2, 2, text[9:])}, 1, 1},
		"frame in last part's envelope": {[]Envelope{part(7, 1, 1, 2, text[:9]), frameThenPart}, 1, 1},
		"empty envelope":                {[]Envelope{part(7, 1, 1, 2, text[:9]), {}, part(7, 1, 2, 2, text[9:])}, 1, 0},
		"too large": {[]Envelope{part(7, 1, 1, 4, halfLimitChunk), part(7, 1, 2, 4, halfLimitChunk), part(7, 1, 3, 4, "x"),
			part(7, 1, 4, 4, halfLimitChunk)}, 1, 0},
		"malformed entry":               {[]Envelope{part(7, 1, 1, 1, "E\tx")}, 1, 0},
		"empty entry":                   {[]Envelope{part(7, 1, 1, 1, "")}, 1, 0},
		"entry is itself a part":        {[]Envelope{part(7, 1, 1, 1, "S\t9\t1\t1\tx")}, 1, 0},
		"valid durable frame":           {[]Envelope{part(7, 1, 1, 1, encodeEntry(frameAnnouncement(1, nil, nil)))}, 0, 1},
		"all parts in order":            {[]Envelope{part(7, 1, 1, 2, text[:9]), part(7, 1, 2, 2, text[9:])}, 0, 1},
		"two parts in one envelope":     {[]Envelope{{Origin: 5, Parts: []Part{{ID: 1, Number: 1, Total: 2, Chunk: text[:9]}, {ID: 1, Number: 2, Total: 2, Chunk: text[9:]}}}}, 0, 1},
		"last part has the Resync flag": {[]Envelope{part(7, 1, 1, 2, text[:9]), {Origin: 5, PID: 1, Transaction: 7, Resync: true, Parts: []Part{{ID: 1, Number: 2, Total: 2, Chunk: text[9:]}}}}, 0, 1},
	} {
		a := newAssembler()
		got, brokenCount := reassembleAll(a, test.envelopes)
		// A valid transaction must still be delivered. It also makes the assembler discard and
		// count any entry that is still incomplete.
		nextTransaction := Envelope{Origin: 5, Announcements: []backlog.Announcement{frameAnnouncement(1, []byte("x"), nil), largeEphemeral(1)}}
		gotNext, brokenLater := reassembleAll(a, decodeAll(t, encodeTransaction(testKey, nextTransaction)))
		require.Equal(t, test.wantBroken, brokenCount+brokenLater, name)
		require.Len(t, got, test.wantAnnouncements, name)
		require.Equal(t, nextTransaction.Announcements, gotNext, name)
		require.Zero(t, a.text.Cap(), name)
	}
}

func TestAssembler_SkipsUnknownKind(t *testing.T) {
	e := Envelope{Parts: []Part{{ID: 1, Number: 1, Total: 1, Chunk: "Z\tx"}}}
	brokenCount := newAssembler().reassemble(&e, time.Now())
	require.Zero(t, brokenCount)
	require.Equal(t, 1, e.UnknownEntries)
}

func FuzzSplit(f *testing.F) {
	f.Add("c", "s", "text", "event", "k", "v", bytes.Repeat([]byte("x"), 9000), uint64(3), uint64(8), int64(99))
	f.Add("grüße", "", "", "", "🎺", strings.Repeat("世\t\n\"", 2000), []byte{}, uint64(1)<<62, uint64(0), int64(-1))
	f.Fuzz(func(t *testing.T, channel, scope, contentType, eventType, header, value string, payload []byte, epoch, sequence uint64, micros int64) {
		p := backlog.Publication{
			Stream: backlog.StreamName{Channel: channel, Scope: scope}, Ephemeral: true, Payload: payload,
			ContentType: contentType, EventType: eventType, Headers: map[string]string{header: value},
		}
		if p.Validate(0) != nil {
			return
		}
		want := backlog.Announcement{Kind: backlog.AnnounceEphemeral, Stream: p.Stream, StreamEpoch: epoch >> 1, Origin: 5, Frame: backlog.Frame{
			Position:  backlog.Position{Epoch: epoch>>1 ^ 7, Sequence: sequence >> 1},
			Ephemeral: true, ContentType: contentType, EventType: eventType, Headers: p.Headers, Payload: payload,
			Created: time.UnixMicro(micros).UTC(),
		}}
		neighbor := frameAnnouncement(1, []byte("neighbor"), nil)
		e := Envelope{Origin: 5, PID: 1<<32 - 1, Transaction: 1<<64 - 1, Index: 1 << 63, Announcements: []backlog.Announcement{neighbor, want, want, neighbor}}
		payloads := encodeTransaction(Key{ID: 1<<63 - 1}, e)
		for _, p := range payloads {
			require.LessOrEqual(t, len(p), maxEnvelopeBytes)
			require.True(t, utf8.ValidString(p))
		}
		got, brokenCount := reassembleAll(newAssembler(), decodeAll(t, payloads))
		require.Zero(t, brokenCount)
		require.Equal(t, e.Announcements, got)
	})
}

// The fuzzer reorders, duplicates and drops parts. Every entry that the assembler emits
// must match an original entry, and every partly received entry must be counted as broken.
func FuzzAssembler(f *testing.F) {
	f.Add([]byte{0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11})
	f.Add([]byte{0, 1, 3, 4, 5, 8, 7, 6, 12, 0, 1, 2, 13})
	const entries, parts = 4, 3
	var envelopes []Envelope
	var originals []backlog.Announcement
	for i := range uint64(entries) {
		a := ephemeralAnnouncement(i, []byte("payload"))
		originals = append(originals, a)
		for _, p := range splitEntry(encodeEntry(a), i, len(encodeEntry(a))/parts+1) {
			envelopes = append(envelopes, Envelope{Origin: 5, PID: 1, Transaction: 1 + i/2, Parts: []Part{p}})
		}
	}
	require.Len(f, envelopes, entries*parts)
	envelopes = append(envelopes, Envelope{Origin: 5, Announcements: []backlog.Announcement{frameAnnouncement(1, nil, nil)}}, Envelope{Resync: true})
	f.Fuzz(func(t *testing.T, order []byte) {
		a := newAssembler()
		partReceived, announced := map[int]bool{}, map[int]bool{}
		brokenCount := 0
		for _, b := range order {
			i := int(b) % len(envelopes)
			e := envelopes[i]
			partReceived[i/parts] = true
			brokenCount += a.reassemble(&e, time.Now())
			for _, got := range e.Announcements {
				n := int(got.Frame.Position.Sequence)
				if got.Kind == backlog.AnnounceEphemeral {
					announced[n] = true
					require.Equal(t, originals[n], got)
				}
			}
		}
		brokenCount += a.discardPartial()
		lost := 0
		for i := range entries {
			if partReceived[i] && !announced[i] {
				lost++
			}
		}
		require.GreaterOrEqual(t, brokenCount, lost)
		require.Zero(t, a.text.Cap())
	})
}
