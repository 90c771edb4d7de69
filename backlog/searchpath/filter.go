package searchpath

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"regexp"
	"slices"
	"sync"

	"github.com/jackc/pgx/v5/pgproto3"
)

// A message has a type byte, a length that counts itself, and a body. See "Message Formats" in the
// PostgreSQL manual.
const (
	headerBytes = 5

	typeBind  = 'B'
	typeParse = 'P'
	typeQuery = 'Q'
	typeSync  = 'S'

	typeParseComplete   = '1'
	typeBindComplete    = '2'
	typeCommandComplete = 'C'
	typeDataRow         = 'D'
	typeReadyForQuery   = 'Z'
)

func messageBytes(header []byte) int { return 1 + int(binary.BigEndian.Uint32(header[1:])) }

// pinPrefix starts each simple query. SET takes no snapshot, so the query can still choose its
// isolation level.
const pinPrefix = "set local search_path = " + path + ";"

// pinMessages precede each statement of the extended protocol, in which SET LOCAL would log a warning
// outside a transaction block.
var pinMessages = slices.Concat(
	encode(&pgproto3.Parse{Query: "select pg_catalog.set_config('search_path', '" + path + "', true)"}),
	encode(&pgproto3.Bind{}), encode(&pgproto3.Execute{}))

// encode ignores the error for a message of over 1 GB, which PostgreSQL would refuse anyway.
func encode(message pgproto3.FrontendMessage) []byte {
	encoded, _ := message.Encode(nil)
	return encoded
}

// controlStatement matches the statements that get no pin. They resolve no names, and a pin would
// keep BEGIN and SET from changing the isolation level, and ROLLBACK from ending a failed transaction.
// It also matches a lone comment, which is pgx's ping.
var controlStatement = regexp.MustCompile(`(?i)^\s*((begin|commit|rollback|set)\b[^;]*|--[^\r\n]*)$`)

var (
	errBypassed    = errors.New("a request bypassed the search_path filter")
	errAfterCommit = errors.New("a simple query continued after the end of its transaction, where search_path is not pinned")
)

// request is a message whose response the filter must recognize.
type request uint8

const (
	requestParse    request = iota // the caller's Parse
	requestPin                     // pinMessages
	requestPrefixed                // pinPrefix
	requestQuery                   // a simple query, which ends with ReadyForQuery
	requestSync                    // a Sync or the startup message, which also do
)

// filter sits between pgx and the socket. It adds a pin, which is a statement that sets search_path
// for the transaction, to the requests, and removes the pins' results from the responses.
//
// Like the connection, it has one user at a time. The exception is COPY, which writes while it reads.
type filter struct {
	frontend *pgproto3.Frontend
	source   io.Reader
	buffered *bufio.Reader // reads from source
	w        io.Writer
	off      bool // the session itself has the right path

	// Only Write uses this field.
	controlNames map[string]bool // the named statements that match controlStatement

	// Only Read uses these fields.
	remaining int  // the unread bytes of the current message
	discard   bool // the current message is part of a pin's result
	inPin     bool // so are the following ones, up to CommandComplete
	committed bool // the current simple query has ended its transaction

	mu      sync.Mutex
	pending []request // unanswered, oldest first
}

func newFilter(r io.Reader, w io.Writer) *filter {
	f := &filter{source: r, buffered: bufio.NewReader(r), w: w, controlNames: map[string]bool{}}
	f.frontend = pgproto3.NewFrontend(f, f)
	return f
}

// Write sends messages, which must be complete, together with their pins.
func (f *filter) Write(messages []byte) (int, error) {
	if f.off {
		return f.w.Write(messages)
	}
	out, requests := f.addPins(messages)
	f.mu.Lock()
	f.pending = append(f.pending, requests...)
	f.mu.Unlock()
	n, err := f.w.Write(out)
	return min(n, len(messages)), err
}

func (f *filter) addPins(messages []byte) (out []byte, requests []request) {
	if messages[0] == 0 { // the startup message has no type, and begins with its length
		return messages, []request{requestSync}
	}
	out = make([]byte, 0, len(messages)+len(pinMessages))
	pinUnless := func(isControl bool) {
		if !isControl {
			out, requests = append(out, pinMessages...), append(requests, requestPin)
		}
	}
	for len(messages) > 0 {
		message := messages[:messageBytes(messages)]
		messages = messages[len(message):]
		first, second := leadingStrings(message[headerBytes:])
		switch message[0] {
		case typeQuery:
			if !controlStatement.Match(first) {
				message, requests = encode(&pgproto3.Query{String: pinPrefix + string(first)}), append(requests, requestPrefixed)
			}
			requests = append(requests, requestQuery)
		case typeParse: // the statement's name and text
			isControl := controlStatement.Match(second)
			if isControl && len(first) > 0 {
				f.controlNames[string(first)] = true
			}
			pinUnless(isControl)
			requests = append(requests, requestParse)
		case typeBind: // the portal's and the statement's name
			// PostgreSQL parses a statement again if the path has changed. An unnamed one has just been parsed.
			if len(second) > 0 {
				pinUnless(f.controlNames[string(second)])
			}
		case typeSync:
			requests = append(requests, requestSync)
		}
		out = append(out, message...)
	}
	return out, requests
}

// leadingStrings returns the first two zero-terminated fields of a message's body.
func leadingStrings(body []byte) (first, second []byte) {
	first, body, _ = bytes.Cut(body, []byte{0})
	second, _, _ = bytes.Cut(body, []byte{0})
	return first, second
}

// Read returns the responses, without those to pins. It can be called again after a timeout.
func (f *filter) Read(p []byte) (int, error) {
	if f.off {
		if f.buffered.Buffered() > 0 {
			return f.buffered.Read(p)
		}
		return f.source.Read(p)
	}
	for f.remaining == 0 || f.discard {
		n, err := f.buffered.Discard(f.remaining)
		f.remaining -= n
		if err == nil {
			err = f.startMessage()
		}
		if err != nil {
			return 0, err
		}
	}
	n, err := f.buffered.Read(p[:min(len(p), f.remaining)])
	f.remaining -= n
	return n, err
}

// startMessage waits for the next response, and decides whether to discard it.
func (f *filter) startMessage() error {
	start, err := f.buffered.Peek(headerBytes)
	if err == nil && start[0] == typeCommandComplete {
		start, err = f.buffered.Peek(min(messageBytes(start), f.buffered.Size()))
	}
	if err != nil {
		return err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.discard, err = f.answersPinLocked(start[0], start[headerBytes:]); err != nil {
		return err
	}
	f.remaining = messageBytes(start)
	return nil
}

// answersPinLocked matches a response with the pending requests. tag is the body of a CommandComplete.
// Errors and asynchronous messages always reach pgx.
func (f *filter) answersPinLocked(messageType byte, tag []byte) (bool, error) {
	if !slices.Contains([]byte{typeParseComplete, typeBindComplete, typeDataRow, typeCommandComplete, typeReadyForQuery}, messageType) {
		return false, nil
	}
	if len(f.pending) == 0 {
		return false, errBypassed
	}
	oldest := f.pending[0]
	switch {
	case messageType == typeReadyForQuery: // after an error, the requests before it get no response
		end := slices.IndexFunc(f.pending, func(r request) bool { return r == requestQuery || r == requestSync })
		f.pending, f.inPin, f.committed = f.pending[end+1:], false, false
	case f.committed:
		return false, errAfterCommit
	case f.inPin:
		f.inPin = messageType != typeCommandComplete
		return true, nil
	case messageType == typeParseComplete:
		f.pending, f.inPin = f.pending[1:], oldest == requestPin
		return f.inPin, nil
	case messageType == typeCommandComplete && oldest == requestPrefixed:
		f.pending = f.pending[1:]
		return true, nil
	case messageType == typeCommandComplete && oldest == requestQuery:
		f.committed = string(tag) == "COMMIT\x00" || string(tag) == "ROLLBACK\x00"
	}
	return false, nil
}
