package listener

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/fanfare-io/fanfare/backlog"
)

const (
	// maxEnvelopeBytes is PostgreSQL's limit for a NOTIFY payload.
	maxEnvelopeBytes = 7999
	// maxChunkBytes leaves room in a NOTIFY payload for the longest possible envelope
	// header and part header.
	maxChunkBytes = 7500
)

// encodeEnvelope returns the text form of e, signed with key. It ignores e.KeyID and
// e.UnknownEntries. Real envelopes are built in SQL.
func encodeEnvelope(key Key, e Envelope) string {
	var entries []string
	parts := e.Parts
	for i := 0; i <= len(e.Announcements); i++ {
		for len(parts) > 0 && parts[0].Offset <= i {
			entries = append(entries, encodePart(parts[0]))
			parts = parts[1:]
		}
		if i < len(e.Announcements) {
			entries = append(entries, encodeEntry(e.Announcements[i]))
		}
	}
	if e.Resync {
		entries = append(entries, "H")
	}
	return signEnvelope(key, &e, entries)
}

// encodeTransaction is like encodeEnvelope, but spreads the announcements over as many
// NOTIFY payloads as needed and splits oversized entries. The envelopes are numbered
// from e.Index. It ignores e.Parts.
func encodeTransaction(key Key, e Envelope) []string {
	var envelopes, entries []string
	flush := func() {
		if len(entries) > 0 {
			envelopes = append(envelopes, signEnvelope(key, &e, entries))
			e.Index++
			entries = nil
		}
	}
	add := func(entry string) {
		if len(signEnvelope(key, &e, append(entries[:len(entries):len(entries)], entry))) > maxEnvelopeBytes {
			flush()
		}
		entries = append(entries, entry)
	}
	for _, a := range e.Announcements {
		entry := encodeEntry(a)
		if len(signEnvelope(key, &e, []string{entry})) <= maxEnvelopeBytes {
			add(entry)
			continue
		}
		flush()
		for _, p := range splitEntry(entry, e.Index, maxChunkBytes) {
			entries = []string{encodePart(p)}
			flush()
		}
	}
	if e.Resync {
		add("H")
	}
	flush()
	return envelopes
}

func signEnvelope(key Key, e *Envelope, entries []string) string {
	prefix := versionPrefix + strconv.FormatInt(key.ID, 10) + "\t"
	var rest strings.Builder
	fmt.Fprintf(&rest, "%d\t%d\t%d\t%d", e.Origin, e.PID, e.Transaction, e.Index)
	for _, entry := range entries {
		rest.WriteByte('\n')
		rest.WriteString(entry)
	}
	return prefix + newSigner(key.Secret).digest(prefix, rest.String()) + "\t" + rest.String()
}

// splitEntry cuts an entry into parts of at most maxBytes, at UTF-8 character boundaries.
func splitEntry(entry string, id uint64, maxBytes int) []Part {
	var parts []Part
	for entry != "" {
		end := min(maxBytes, len(entry))
		for end < len(entry) && !utf8.RuneStart(entry[end]) {
			end--
		}
		parts = append(parts, Part{ID: id, Number: uint32(len(parts) + 1), Chunk: entry[:end]})
		entry = entry[end:]
	}
	for i := range parts {
		parts[i].Total = uint32(len(parts))
	}
	return parts
}

func encodePart(p Part) string {
	return fmt.Sprintf("S\t%d\t%d\t%d\t%s", p.ID, p.Number, p.Total, p.Chunk)
}

func encodeEntry(a backlog.Announcement) string {
	common := fmt.Sprintf("\t%s\t%s\t%d\t%d\t", a.Stream.Channel, a.Stream.Scope, a.StreamEpoch, a.Frame.Position.Sequence)
	switch a.Kind {
	case backlog.AnnouncePointer:
		return "P" + common + a.RowID
	case backlog.AnnounceClosed:
		return "C" + common + strconv.FormatUint(a.Origin, 10)
	case backlog.AnnounceSealed:
		return "L" + common + strconv.FormatUint(a.Origin, 10)
	case backlog.AnnounceEphemeral:
		headOrigin := strconv.FormatUint(a.StreamEpoch^a.Frame.Position.Epoch, 10)
		return "E" + common + headOrigin + "\t" + encodeContent(&a.Frame)
	default:
		return "D" + common + encodeContent(&a.Frame)
	}
}

func encodeContent(f *backlog.Frame) string {
	headers := ""
	if f.Headers != nil {
		b, err := json.Marshal(f.Headers)
		if err != nil {
			panic(err)
		}
		headers = string(b)
	}
	return strings.Join([]string{
		strconv.FormatInt(f.Created.UnixMicro(), 10), f.ContentType, f.EventType, headers,
		base64.StdEncoding.EncodeToString(f.Payload),
	}, "\t")
}

// digest signs the text before and after an envelope's digest field.
func (s *signer) digest(prefix, rest string) string { return string(s.sign(prefix, rest)) }

// decodeEnvelope parses an envelope without verifying it.
func decodeEnvelope(payload string) (Envelope, error) {
	h, err := parseHeader(payload)
	if err != nil {
		return Envelope{}, err
	}
	return h.decode(nil)
}
