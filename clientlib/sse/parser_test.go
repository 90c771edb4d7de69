package sse_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"
	"unicode/utf8"
)

var (
	errEnded     = errors.New("event stream ended") // EOF between events, with nothing truncated
	errMalformed = errors.New("malformed event stream")
)

type event struct {
	kind, data, id string
}

// String returns the event's data, prefixed with its type unless that is "message".
func (e event) String() string {
	if e.kind == "message" {
		return e.data
	}
	return e.kind + " " + e.data
}

// parser parses server-sent events as in WHATWG HTML section 9.2.6, but is stricter than
// a browser. A block is a group of lines that ends with a blank line. The parser rejects
// lines without a colon, unknown fields, truncated blocks and invalid UTF-8. It also
// rejects blocks without data, because some clients report them as empty events.
type parser struct {
	source io.Reader
	// rest is the unparsed input.
	rest []byte
	// pastFirstLine is true after the first line, which may have a byte order mark.
	pastFirstLine bool
	err           error
	// searchOffset is where the search for a line ending resumes in rest.
	searchOffset int

	data, kind  strings.Builder
	idBuffer    string
	lastEventID string
	retry       time.Duration
	comments    int // number of comment lines
	inBlock     bool
}

func newParser(source io.Reader) *parser { return &parser{source: source} }

// next returns the next event that a browser would dispatch.
func (p *parser) next() (event, error) {
	for {
		line, err := p.readLine()
		if err != nil {
			return event{}, err
		}
		if line == "" {
			return p.dispatch()
		}
		if err := p.parseField(line); err != nil {
			return event{}, err
		}
	}
}

// readLine returns the next line, which ends with LF, CRLF or CR.
func (p *parser) readLine() (string, error) {
	for {
		i := bytes.IndexAny(p.rest[p.searchOffset:], "\r\n")
		if i >= 0 {
			i += p.searchOffset
		} else {
			p.searchOffset = len(p.rest)
		}
		// A CR at the end of the buffer may be half of a CRLF, so read more input before
		// returning that line.
		if i >= 0 && (p.rest[i] == '\n' || i+1 < len(p.rest) || p.err != nil) {
			line, end := p.rest[:i], i+1
			if p.rest[i] == '\r' && end < len(p.rest) && p.rest[end] == '\n' {
				end++
			}
			text := string(line)
			p.rest, p.searchOffset = p.rest[end:], 0
			if !p.pastFirstLine {
				p.pastFirstLine = true
				text = strings.TrimPrefix(text, "\ufeff")
			}
			if !utf8.ValidString(text) {
				return "", fmt.Errorf("%w: invalid UTF-8 in %.80q", errMalformed, text)
			}
			return text, nil
		}
		if p.err != nil {
			if len(p.rest) > 0 || p.inBlock {
				return "", fmt.Errorf("truncated block after %.80q: %w", p.rest, p.err)
			}
			if errors.Is(p.err, io.EOF) {
				return "", errEnded
			}
			return "", p.err
		}
		p.rest = slices.Grow(p.rest, 4<<10)
		var n int
		n, p.err = p.source.Read(p.rest[len(p.rest):cap(p.rest)])
		p.rest = p.rest[:len(p.rest)+n]
	}
}

func (p *parser) parseField(line string) error {
	if line[0] == ':' {
		p.comments++
		return nil
	}
	p.inBlock = true
	name, value, found := strings.Cut(line, ":")
	if !found {
		return fmt.Errorf("%w: no colon in %.80q", errMalformed, line)
	}
	value = strings.TrimPrefix(value, " ")
	switch name {
	case "event":
		p.kind.Reset()
		p.kind.WriteString(value)
	case "data":
		p.data.WriteString(value)
		p.data.WriteByte('\n')
	case "id":
		if !strings.Contains(value, "\x00") {
			p.idBuffer = value
		}
	case "retry":
		var millis int
		if _, err := fmt.Sscanf(value, "%d", &millis); err != nil || fmt.Sprint(millis) != value {
			return fmt.Errorf("%w: invalid retry %.80q", errMalformed, value)
		}
		p.retry = time.Duration(millis) * time.Millisecond
	default:
		return fmt.Errorf("%w: unknown field in %.80q", errMalformed, line)
	}
	return nil
}

func (p *parser) dispatch() (event, error) {
	p.inBlock = false
	p.lastEventID = p.idBuffer
	data, kind := p.data.String(), p.kind.String()
	p.data.Reset()
	p.kind.Reset()
	if data == "" {
		return event{}, fmt.Errorf("%w: block without data", errMalformed)
	}
	if kind == "" {
		kind = "message"
	}
	return event{kind: kind, data: strings.TrimSuffix(data, "\n"), id: p.lastEventID}, nil
}
