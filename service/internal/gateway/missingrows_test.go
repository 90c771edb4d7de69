package gateway

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

func TestEvents_MissingRowsCauseOneGap(t *testing.T) {
	t.Parallel()
	db := servicetest.NewDatabase(t, servicetest.SQLite)
	f := newFixtureWithDB(t, db.File(), Config{})
	f.publishNumbers(t, 1, 6)
	db.DeleteRows(t, backlog.StreamName{Channel: "c", Scope: "s"}, 2, 3)
	f.publish(t, "c", "s", "6")
	for _, url := range []string{f.url, f.startEdge(t, Config{})} {
		url += "/v1/events?channel=c&scope=s"
		read := func(s *eventStream) (events []string, gapID string) {
			for s.last.Data != "6" {
				if e := s.next(); isFrame(e) {
					events = append(events, e.Data)
				} else if e.Type == "fanfare.gap" {
					events, gapID = append(events, "gap"), e.LastEventID
				}
			}
			return events, gapID
		}
		events, gapID := read(openEventStream(t, http.DefaultClient, url+"&from=oldest"))
		require.Equal(t, "[1 gap 4 5 6]", fmt.Sprint(events))
		events, _ = read(openEventStream(t, http.DefaultClient, url, withHeader("Last-Event-ID", gapID)))
		require.Equal(t, "[4 5 6]", fmt.Sprint(events))
	}
}
