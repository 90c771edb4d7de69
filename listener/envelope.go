package listener

import (
	"encoding/base64"
	"encoding/json"
	"errors"
	"strconv"
	"strings"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// Errors returned by [Authenticator.Open] for a payload that it cannot decode.
var (
	// ErrMalformed means that the payload is not a well-formed envelope.
	ErrMalformed = errors.New("malformed envelope")
	// ErrUnknownVersion means that the envelope has an unsupported format version, for
	// example during an upgrade.
	ErrUnknownVersion = errors.New("unknown envelope version")
)

// versionPrefix is the prefix of the current envelope format.
const versionPrefix = "F1\t"

// Envelope is the payload of one NOTIFY. Its text form consists of LF-separated lines of
// TAB-separated fields. The first line is the header:
//
//	F1 KEYID DIGEST ORIGIN PID TRANSACTION INDEX [on]
//
// The word "on" sets [backlog.Announcement.MayHideRevocation]. Each further line is an entry:
//
//	D CHANNEL SCOPE STREAMEPOCH SEQUENCE CONTENT             durable frame
//	P CHANNEL SCOPE STREAMEPOCH SEQUENCE ROWID               pointer to a large durable frame
//	C CHANNEL SCOPE STREAMEPOCH SEQUENCE HEADORIGIN          stream closed
//	L CHANNEL SCOPE STREAMEPOCH SEQUENCE HEADORIGIN          stream sealed
//	E CHANNEL SCOPE STREAMEPOCH SEQUENCE HEADORIGIN CONTENT  ephemeral frame
//	H                                                        retention policy changed
//	R                                                        revocations are pending
//	S ID PART PARTS CHUNK                                    part of a split entry
//
// CONTENT stands for MICROSECONDS CONTENTTYPE EVENTTYPE HEADERS PAYLOAD. HEADORIGIN is the
// value that ORIGIN had when the stream's newest durable frame was written; see the Origin
// field. An ephemeral frame has the SEQUENCE and HEADORIGIN of the durable frame before it.
//
// Numbers are decimal, DIGEST is hexadecimal, HEADERS is a JSON object or empty, and
// PAYLOAD is base64. Names and types contain no control characters, so nothing is
// escaped. Later versions may append fields to any line except S, whose CHUNK may
// contain TABs.
type Envelope struct {
	// KeyID identifies the signing key.
	KeyID int64
	// Origin identifies the database history of the sending PostgreSQL server. It changes
	// after a restart, failover or restore.
	Origin uint64
	// PID and Transaction identify the sending backend and its transaction.
	PID         uint32
	Transaction uint64
	// Index numbers the envelopes of the transaction, from 1.
	Index uint64
	// MayHideRevocation applies to all of the envelope's entries; see [backlog.Announcement].
	MayHideRevocation bool
	// Announcements are in commit order.
	Announcements []backlog.Announcement
	// Resync asks the receiver to reread its streams because a retention policy changed.
	Resync bool
	// Parts holds the fragments of entries that are too large for an envelope, in order.
	Parts []Part
	// UnknownEntries counts entries of an unknown kind.
	UnknownEntries int
	// NonResident counts entries that were not decoded because their stream is not
	// resident, that is, not held in this replica's memory.
	NonResident int
}

// Part is a fragment of an entry that is split across consecutive envelopes of one
// transaction, one part per envelope. The concatenated chunks form the entry.
type Part struct {
	// Offset is the number of announcements that precede the part in its envelope.
	Offset int
	// ID identifies the entry within its transaction. It is the Index of the envelope
	// that holds the first part.
	ID uint64
	// Number runs from 1 to Total.
	Number, Total uint32
	// Chunk ends on a UTF-8 character boundary.
	Chunk string
}

// header holds an envelope's parsed header line and the unparsed text of its entries.
type header struct {
	Envelope

	digest       string
	beforeDigest string // the signed text that precedes the digest
	afterDigest  string // the signed text that follows the digest
	entries      string // the entry lines, each preceded by LF
}

func parseHeader(payload string) (header, error) {
	if !strings.HasPrefix(payload, versionPrefix) {
		return header{}, versionError(payload)
	}
	id, after, found := strings.Cut(payload[len(versionPrefix):], "\t")
	if !found {
		return header{}, ErrMalformed
	}
	h := header{beforeDigest: payload[:len(versionPrefix)+len(id)+1]}
	h.digest, h.afterDigest, found = strings.Cut(after, "\t")
	if !found {
		return header{}, ErrMalformed
	}
	line := h.afterDigest
	if i := strings.IndexByte(line, '\n'); i >= 0 {
		line, h.entries = line[:i], line[i:]
	}
	var fields [4]string
	for i := range fields {
		fields[i], line, found = strings.Cut(line, "\t")
		if !found && i < len(fields)-1 {
			return header{}, ErrMalformed
		}
	}
	flag, _, _ := strings.Cut(line, "\t")
	h.MayHideRevocation = flag == "on"
	var n numberParser
	h.KeyID = int64(n.parse(id, 63))
	h.Origin = n.parse(fields[0], 63)
	h.PID = uint32(n.parse(fields[1], 32))
	h.Transaction = n.parse(fields[2], 64)
	h.Index = n.parse(fields[3], 64)
	if n.failed {
		return header{}, ErrMalformed
	}
	return h, nil
}

// versionError distinguishes an unknown version from a malformed payload.
func versionError(payload string) error {
	tag, _, found := strings.Cut(payload, "\t")
	if found && len(tag) > 1 && len(tag) <= 6 && tag[0] == 'F' {
		var n numberParser
		n.parse(tag[1:], 32)
		if !n.failed {
			return ErrUnknownVersion
		}
	}
	return ErrMalformed
}

// decode parses the entries, skipping those for which isResident returns false. A nil
// isResident keeps all entries.
func (h *header) decode(isResident func(backlog.StreamName) bool) (Envelope, error) {
	e := h.Envelope
	for rest, entry := h.entries, ""; rest != ""; {
		entry, rest = rest[1:], ""
		if i := strings.IndexByte(entry, '\n'); i >= 0 {
			entry, rest = entry[:i], entry[i:]
		}
		if isResident != nil {
			if stream, ok := streamOf(entry); ok && !isResident(stream) {
				e.NonResident++
				continue
			}
		}
		if e.Announcements == nil {
			e.Announcements = make([]backlog.Announcement, 0, 1+strings.Count(rest, "\n"))
		}
		if err := e.addEntry(entry); err != nil {
			return Envelope{}, err
		}
	}
	return e, nil
}

// streamOf extracts an entry's stream name without allocating. ok is false for unknown
// kinds and for entries that have no stream.
func streamOf(entry string) (stream backlog.StreamName, ok bool) {
	if len(entry) < 2 || entry[1] != '\t' || strings.IndexByte("DPCLE", entry[0]) < 0 {
		return stream, false
	}
	var rest string
	if stream.Channel, rest, ok = strings.Cut(entry[2:], "\t"); !ok {
		return stream, false
	}
	stream.Scope, _, ok = strings.Cut(rest, "\t")
	return stream, ok
}

func (e *Envelope) addEntry(entry string) error {
	switch kindOf(entry) {
	case "H":
		e.Resync = true
		return nil
	case "R":
		e.Announcements = append(e.Announcements, backlog.Announcement{Kind: backlog.AnnounceRevocations, Stream: backlog.StreamName{Channel: backlog.RevocationChannel}})
		return nil
	case "S":
		p, err := parsePart(entry)
		p.Offset = len(e.Announcements)
		e.Parts = append(e.Parts, p)
		return err
	}
	a, err := parseEntry(entry, e.Origin)
	switch {
	case errors.Is(err, errUnknownKind):
		e.UnknownEntries++
	case err != nil:
		return err
	default:
		e.Announcements = append(e.Announcements, a)
	}
	return nil
}

var errUnknownKind = errors.New("unknown entry kind")

func kindOf(entry string) string {
	kind, _, _ := strings.Cut(entry, "\t")
	return kind
}

// parseEntry parses a D, E, P, C or L entry. It copies the strings, so that a retained
// frame does not keep the entire envelope in memory.
func parseEntry(entry string, origin uint64) (backlog.Announcement, error) {
	switch kind := kindOf(entry); kind {
	case "D":
		return parseFrame(entry, origin)
	case "E":
		return parseEphemeral(entry, origin)
	case "P", "C", "L":
		fields := strings.Split(strings.Clone(entry), "\t")
		if len(fields) < 6 {
			return backlog.Announcement{}, ErrMalformed
		}
		if kind == "P" {
			return parseCommon(backlog.AnnouncePointer, fields, origin, fields[5])
		}
		var n numberParser
		headOrigin := n.parse(fields[5], 63)
		if n.failed {
			return backlog.Announcement{}, ErrMalformed
		}
		if kind == "L" {
			return parseCommon(backlog.AnnounceSealed, fields, headOrigin, "")
		}
		return parseCommon(backlog.AnnounceClosed, fields, headOrigin, "")
	}
	return backlog.Announcement{}, errUnknownKind
}

// parseCommon parses the fields that all stream entries start with.
func parseCommon(kind backlog.AnnouncementKind, fields []string, origin uint64, rowID string) (backlog.Announcement, error) {
	a := backlog.Announcement{
		Kind:   kind,
		Stream: backlog.StreamName{Channel: fields[1], Scope: fields[2]},
		Origin: origin,
		RowID:  rowID,
	}
	var n numberParser
	a.StreamEpoch = n.parse(fields[3], 63)
	a.Frame.Position = backlog.Position{Epoch: a.StreamEpoch ^ origin, Sequence: n.parse(fields[4], 63)}
	if n.failed || a.Stream.Validate() != nil {
		return backlog.Announcement{}, ErrMalformed
	}
	return a, nil
}

func parseFrame(entry string, origin uint64) (backlog.Announcement, error) {
	var buf [fieldsBeforePayload]string
	fields, payload, err := cutPayload(entry, buf[:fieldsBeforePayload-1])
	if err != nil {
		return backlog.Announcement{}, err
	}
	a, err := parseCommon(backlog.AnnounceFrame, fields, origin, "")
	if err != nil {
		return a, err
	}
	err = parseContent(&a.Frame, fields[5:], payload)
	return a, err
}

func parseEphemeral(entry string, origin uint64) (backlog.Announcement, error) {
	var buf [fieldsBeforePayload]string
	fields, payload, err := cutPayload(entry, buf[:])
	if err != nil {
		return backlog.Announcement{}, err
	}
	a, err := parseCommon(backlog.AnnounceEphemeral, fields, origin, "")
	if err != nil {
		return a, err
	}
	var n numberParser
	a.Frame.Position.Epoch = a.StreamEpoch ^ n.parse(fields[5], 63)
	if n.failed {
		return backlog.Announcement{}, ErrMalformed
	}
	a.Frame.Ephemeral = true
	err = parseContent(&a.Frame, fields[6:], payload)
	return a, err
}

// fieldsBeforePayload is the number of fields before the payload of an E entry. A D
// entry has one fewer.
const fieldsBeforePayload = 10

// cutPayload splits an entry into its leading fields and its payload. The fields are
// copies, whereas the payload shares memory with entry. The caller supplies the fields
// slice to avoid an allocation per frame.
func cutPayload(entry string, fields []string) (_ []string, payload string, err error) {
	end := 0
	for range fields {
		i := strings.IndexByte(entry[end:], '\t')
		if i < 0 {
			return nil, "", ErrMalformed
		}
		end += i + 1
	}
	payload, _, _ = strings.Cut(entry[end:], "\t")
	rest := strings.Clone(entry[:end])
	for i := range fields {
		fields[i], rest, _ = strings.Cut(rest, "\t")
	}
	return fields, payload, nil
}

// parseContent parses the CONTENT fields of an entry.
func parseContent(f *backlog.Frame, fields []string, payload string) error {
	micros, err := strconv.ParseInt(fields[0], 10, 64)
	if err != nil {
		return ErrMalformed
	}
	f.Created = time.UnixMicro(micros).UTC()
	f.ContentType, f.EventType = fields[1], fields[2]
	if fields[3] != "" {
		if err := json.Unmarshal([]byte(fields[3]), &f.Headers); err != nil {
			return ErrMalformed
		}
	}
	if f.Payload, err = decodeBase64(payload); err != nil {
		return ErrMalformed
	}
	return nil
}

func parsePart(entry string) (Part, error) {
	fields := strings.SplitN(entry, "\t", 5)
	if len(fields) < 5 {
		return Part{}, ErrMalformed
	}
	var n numberParser
	p := Part{
		ID:     n.parse(fields[1], 64),
		Number: uint32(n.parse(fields[2], 32)),
		Total:  uint32(n.parse(fields[3], 32)),
		Chunk:  fields[4],
	}
	if n.failed || p.Number < 1 || p.Number > p.Total {
		return Part{}, ErrMalformed
	}
	return p, nil
}

var strictBase64 = base64.StdEncoding.Strict()

func decodeBase64(s string) ([]byte, error) {
	// Even the strict decoder ignores CR, which a valid entry never contains.
	if strings.IndexByte(s, '\r') >= 0 {
		return nil, ErrMalformed
	}
	return strictBase64.DecodeString(s)
}

// numberParser parses decimal numbers and remembers whether any parse failed.
type numberParser struct{ failed bool }

func (n *numberParser) parse(s string, bits int) uint64 {
	v, err := strconv.ParseUint(s, 10, bits)
	n.failed = n.failed || err != nil
	return v
}
