//go:build e2e

package stubs

import (
	"bufio"
	"context"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// event is a server-sent event.
type event struct{ name, data string }

// browser reads events like an EventSource, but lets the test decide when to reconnect. It follows
// the least forgiving clients: it takes an ID as soon as it has parsed the line, and loses its ID at
// a blank line that precedes the response's first ID.
type browser struct {
	url, lastID string
	response    *http.Response
	lines       *bufio.Reader
	hasID       bool
}

// connect ends the current response, if any, and requests the next.
func (b *browser) connect(ctx context.Context) error {
	b.disconnect()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, b.url, nil)
	if err != nil {
		return err
	}
	request.Close = true
	request.Header.Set("Last-Event-ID", b.lastID)
	if b.response, err = http.DefaultClient.Do(request); err != nil {
		return err
	}
	b.lines, b.hasID = bufio.NewReader(b.response.Body), false
	return nil
}

func (b *browser) disconnect() {
	if b.response != nil {
		_ = b.response.Body.Close()
		b.response = nil
	}
}

func (b *browser) readField() (name, value string, err error) {
	line, err := b.lines.ReadString('\n')
	if err != nil {
		return "", "", err
	}
	name, value, _ = strings.Cut(strings.TrimSuffix(line, "\n"), ": ")
	if name == "id" || name == "" && !b.hasID {
		b.lastID, b.hasID = value, true
	}
	return name, value, nil
}

func (b *browser) read() (e event, err error) {
	var data []string
	for {
		name, value, err := b.readField()
		switch {
		case err != nil:
			return event{}, err
		case name == "event":
			e.name = value
		case name == "data":
			data = append(data, value)
		case name == "" && data != nil:
			return event{e.name, strings.Join(data, "\n")}, nil
		}
	}
}

// await skips events until it finds one with the given name, and returns its data.
func (b *browser) await(t *testing.T, name string) string {
	t.Helper()
	for {
		e, err := b.read()
		require.NoError(t, err, "waiting for %s", name)
		if e.name == name {
			return e.data
		}
	}
}

// awaitField skips lines until it has read one with the given name. A comment has the name ":".
func (b *browser) awaitField(t *testing.T, want string) {
	t.Helper()
	for name := ""; name != want; {
		var err error
		name, _, err = b.readField()
		require.NoError(t, err)
	}
}

func openBrowser(t *testing.T, url, lastID string) *browser {
	t.Helper()
	b := &browser{url: url, lastID: lastID}
	require.NoError(t, b.connect(clienttest.Context(t)))
	t.Cleanup(b.disconnect)
	return b
}
