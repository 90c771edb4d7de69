package fanfaretest_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/fanfaretest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// clienttest.Main fails the run if a server leaves goroutines behind.
func TestMain(m *testing.M) { clienttest.Main(m) }

var stream = clientlib.Stream{Channel: "orders", Scope: "42"}

func TestStart_ServersAreIndependent(t *testing.T) {
	t.Parallel()
	for _, server := range []*fanfaretest.Server{fanfaretest.Start(t), fanfaretest.Start(t)} {
		response, err := http.Post(server.URL+"/v1/events/orders/42", "application/json", strings.NewReader("1"))
		require.NoError(t, err)
		require.NoError(t, response.Body.Close())
		require.Equal(t, http.StatusOK, response.StatusCode)

		// The server must outlast the cleanup functions that the test registers.
		client, err := clientlib.Dial(server.Addr)
		require.NoError(t, err)
		ctx := context.WithoutCancel(t.Context())
		t.Cleanup(func() {
			defer client.Close()
			page, err := client.ReadFrames(ctx, stream, clientlib.ReadOptions{})
			require.NoError(t, err)
			require.Len(t, page.Frames, 1)
		})
	}
}

func TestStart_StopsDespiteOpenEventStream(t *testing.T) {
	t.Parallel()
	var response *http.Response
	t.Cleanup(func() {
		defer response.Body.Close()
		_, err := io.ReadAll(response.Body)
		require.NoError(t, err)
	})
	response, err := http.Get(fanfaretest.Start(t).URL + "/v1/events/orders/42")
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, response.StatusCode)
}

func TestStartPostgreSQL_DeliversSends(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	server := fanfaretest.StartPostgreSQL(t, url)
	pgtest.Exec(t, pgtest.Dial(t, url), "select fanfare.send('orders', '42', 'paid', seal => true)")
	var payloads []string
	for frame, err := range server.Client.Subscribe(t.Context(), stream, clientlib.Oldest()).Frames(clienttest.Context(t)) {
		require.NoError(t, err)
		payloads = append(payloads, string(frame.Payload))
	}
	require.Equal(t, []string{"paid"}, payloads)
}

// fatalRecorder records a call of Fatalf instead of failing the test.
type fatalRecorder struct {
	testing.TB
	message chan string
}

func (r fatalRecorder) Fatalf(format string, args ...any) {
	r.message <- fmt.Sprintf(format, args...)
	runtime.Goexit()
}

func TestStartPostgreSQL_ReportsUnreachableDatabase(t *testing.T) {
	t.Parallel()
	recorder := fatalRecorder{t, make(chan string, 1)}
	go fanfaretest.StartPostgreSQL(recorder, "postgres://127.0.0.1:1/app")
	require.Contains(t, <-recorder.message, "127.0.0.1:1")
}
