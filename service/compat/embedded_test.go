//go:build compat

package compat

import (
	"bufio"
	"context"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/backlog/wait"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// embeddedPage reads an event stream as EventSource does, from one instance after another.
type embeddedPage struct {
	lastID string
	// refused is closed after an error status, at which EventSource stops.
	refused chan struct{}

	mu     sync.Mutex
	frames []string
}

func openEmbeddedPage(t *testing.T, instances []string, session, tenant string) *embeddedPage {
	p := &embeddedPage{refused: make(chan struct{})}
	var reader sync.WaitGroup
	t.Cleanup(reader.Wait)
	reader.Go(func() {
		for i := 0; wait.Sleep(t.Context(), 100*time.Millisecond); i++ {
			if !p.read(t.Context(), "http://"+instances[i%len(instances)]+"/v1/events/orders/"+tenant, session) {
				close(p.refused)
				return
			}
		}
	})
	return p
}

// read makes one request, and reports whether to reconnect.
func (p *embeddedPage) read(ctx context.Context, url, session string) bool {
	request, _ := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	request.Header = http.Header{"Session": {session}, "Last-Event-Id": {p.lastID}}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return true
	}
	defer response.Body.Close()
	event := map[string]string{}
	for lines := bufio.NewScanner(response.Body); lines.Scan(); {
		if name, value, _ := strings.Cut(lines.Text(), ": "); lines.Text() != "" {
			event[name] = value
			continue
		}
		if id, ok := event["id"]; ok {
			p.lastID = id
		}
		if event["event"] == "" && event["data"] != "" || event["event"] == "fanfare.gap" {
			p.mu.Lock()
			p.frames = append(p.frames, event["data"])
			p.mu.Unlock()
		}
		clear(event)
	}
	return response.StatusCode == http.StatusOK
}

func (p *embeddedPage) received() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.frames)
}

// The guide's Go code serves two tenants from two instances, without a Fanfare server.
func TestOwnBackendGuide_Go(t *testing.T) {
	t.Parallel()
	application, err := os.ReadFile("testdata/own-backend/main.go")
	require.NoError(t, err)
	binary := filepath.Join(t.TempDir(), "application")
	require.NoError(t, os.WriteFile(binary+".go", append(application, guideBlock(t, "own-backend.md", "// events.go")...), 0o600))
	mustRunCommand(t, exec.Command("go", "build", "-o", binary, binary+".go"))

	postgres := pgtest.Start(t)
	database := migrateDatabase(t, postgres.NewDatabase(t))
	pgtest.Exec(t, pgtest.Dial(t, database), "create table sessions (id, tenant) as values ('ann', 'a'), ('bo', 'b')")
	instances := []string{pgtest.FreeAddress(t), pgtest.FreeAddress(t)}
	start := func(address string) *servicetest.Process {
		instance := servicetest.Launch(t, exec.Command(binary, address, database))
		_, err := instance.AwaitOutput(t.Context(), "listening")
		require.NoError(t, err)
		return instance
	}
	first := start(instances[0])
	start(instances[1])

	pages := map[string]*embeddedPage{"a": openEmbeddedPage(t, instances, "ann", "a"), "b": openEmbeddedPage(t, instances, "bo", "b")}
	intruder := openEmbeddedPage(t, instances, "ann", "b")
	sent := map[string][]string{}
	sendAndReceive := func() {
		for tenant, page := range pages {
			for range 10 {
				order := fmt.Sprint(tenant, len(sent[tenant]))
				sent[tenant] = append(sent[tenant], order)
				testenv.Eventually(t, "a send", func() bool { // the pool may still hold a connection from before the restart
					response, err := http.PostForm("http://"+instances[1]+"/orders", url.Values{"tenant": {tenant}, "order": {order}})
					require.NoError(t, err)
					defer response.Body.Close()
					return response.StatusCode == http.StatusOK
				})
			}
			testenv.Eventually(t, "the tenant's frames", func() bool { return len(page.received()) >= len(sent[tenant]) })
			require.Equal(t, sent[tenant], page.received())
		}
	}
	sendAndReceive()
	first.Kill()
	sendAndReceive()
	start(instances[0])
	postgres.Restart("fast")
	sendAndReceive()

	pgtest.Exec(t, pgtest.Dial(t, database), "delete from sessions where id = 'ann'")
	select {
	case <-pages["a"].refused:
	case <-time.After(70 * time.Second):
		require.FailNow(t, "the page is still served after a sign-out")
	}
	delete(pages, "a")
	sendAndReceive()
	<-intruder.refused
	require.Empty(t, intruder.received())
}
