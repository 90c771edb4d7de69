//go:build e2e && unix

package e2e

import (
	"bufio"
	"cmp"
	"context"
	"encoding/gob"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"math/rand/v2"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/failover"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// workerEnv names the environment variable that holds a JSON-encoded workerConfig. If the
// variable is set, the test binary runs as a worker.
const workerEnv = "TEST_BINARY_IS_WORKER"

func TestMain(m *testing.M) {
	config := os.Getenv(workerEnv)
	if config == "" {
		os.Exit(pgtest.Run(m))
	}
	var cfg workerConfig
	if err := json.Unmarshal([]byte(config), &cfg); err != nil {
		log.Fatal(err)
	}
	if err := runWorker(cfg); err != nil {
		log.Fatal(err)
	}
}

// workerConfig configures a worker process, which subscribes to all streams and
// optionally publishes to them.
type workerConfig struct {
	Name      string
	Database  string // PostgreSQL URL, used when the worker runs without the hub
	HubOnly   bool
	Session   bool // multiplex the subscriptions over one Session call
	Publishes bool
	Seed      uint64 // selects the streams to publish to
	// PublishInterval is the pause after each publish. The default is 5 ms.
	PublishInterval time.Duration
	// DefaultTimeouts keeps the clients' default timeouts and backoff.
	DefaultTimeouts bool
	// HistoryFile is the file to which the worker writes its publishes and received
	// events, as a gob-encoded servicetest.Run.
	HistoryFile string
}

const workerStreams = 3

// A worker reads commands from stdin and prints events to stdout, one per line.
const (
	commandQuiesce = "quiesce" // stop publishing
	commandFinish  = "finish"  // wait for each stream's final frame, write the history and exit

	eventReady     = "event: ready"
	eventPublished = "event: published" // after every tenth frame
	eventFailover  = "event: failover"  // followed by the reason
	eventQuiesced  = "event: quiesced"
)

const finalPayload = "final"

func workerStream(i int) backlog.StreamName {
	return backlog.StreamName{Channel: "work", Scope: fmt.Sprint(i)}
}

// monotonicNow returns a timestamp that is comparable across the processes of one host.
func monotonicNow() servicetest.Tick {
	var ts unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &ts); err != nil {
		panic(err)
	}
	return servicetest.Tick(ts.Nano())
}

func runWorker(cfg workerConfig) error {
	connConfig := failover.Config{
		Database: cfg.Database, HubOnly: cfg.HubOnly,
		Logger:     slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn})),
		OnFailover: func(reason failover.Reason, _ error) { fmt.Println(eventFailover, reason) },
	}
	var options []clientlib.Option
	if !cfg.DefaultTimeouts {
		connConfig.ConnectTimeout = testenv.Timeout
		options = append(options, clientlib.WithBackoff(5*time.Millisecond, 500*time.Millisecond))
	}
	conn, err := failover.New(connConfig)
	if err != nil {
		return err
	}
	defer conn.Close()
	if cfg.Session {
		options = append(options, clientlib.WithSession())
	}
	client := clientlib.New(conn, options...)
	defer client.Close()

	run := servicetest.Run{Subscribers: make([]servicetest.Subscriber, workerStreams)}
	var subscribers, publishers sync.WaitGroup
	for i := range workerStreams {
		subscribed := make(chan struct{})
		subscribers.Go(func() { run.Subscribers[i] = recordSubscription(client, cfg.Name, workerStream(i), subscribed) })
		<-subscribed
	}
	fmt.Println(eventReady)
	var stopPublishing atomic.Bool
	if cfg.Publishes {
		publishers.Go(func() { run.Publishes = publish(client, cfg, &stopPublishing) })
	}
	for commands := bufio.NewScanner(os.Stdin); commands.Scan(); {
		switch commands.Text() {
		case commandQuiesce:
			stopPublishing.Store(true)
			publishers.Wait()
			fmt.Println(eventQuiesced)
		case commandFinish:
			subscribers.Wait()
			file, err := os.Create(cfg.HistoryFile)
			if err != nil {
				return err
			}
			return errors.Join(gob.NewEncoder(file).Encode(run), file.Close())
		}
	}
	return errors.New("stdin closed")
}

// publish publishes frames until stop is set. It exits the process on any error.
func publish(client *clientlib.Client, cfg workerConfig, stop *atomic.Bool) (history []servicetest.Publish) {
	random := rand.New(rand.NewPCG(cfg.Seed, 0))
	for n := 1; !stop.Load(); n++ {
		s, payload := workerStream(random.IntN(workerStreams)), fmt.Appendf(nil, "%s/%d", cfg.Name, n)
		start := monotonicNow()
		result, err := client.Publish(context.Background(), clientlib.FrameInput{Stream: clientlib.Stream(s), Payload: payload})
		if err != nil {
			log.Fatal(err)
		}
		history = append(history, confirmedPublish(cfg.Name, s, payload, start, backlog.Position(result.Position)))
		if n%10 == 0 {
			fmt.Println(eventPublished)
		}
		time.Sleep(cmp.Or(cfg.PublishInterval, 5*time.Millisecond)) // leave CPU time for the other processes
	}
	return history
}

func confirmedPublish(publisher string, s backlog.StreamName, payload []byte, start servicetest.Tick, position backlog.Position) servicetest.Publish {
	return servicetest.Publish{
		Publisher: publisher, Stream: s, Content: servicetest.ContentOf(&fanfarev1.FrameInput{Payload: payload}),
		Started: start, Ended: monotonicNow(), Result: servicetest.Confirmed, Position: position,
	}
}

// recordSubscription subscribes to a stream and records its events up to the final frame.
// It closes the subscribed channel when the first event arrives, and exits the process on
// any error.
func recordSubscription(client *clientlib.Client, name string, s backlog.StreamName, subscribed chan<- struct{}) servicetest.Subscriber {
	ctx := context.Background()
	sub := client.Subscribe(ctx, clientlib.Stream(s), clientlib.Oldest())
	defer sub.Close()
	history := servicetest.Subscriber{Name: name, Stream: s}
	var position *clientlib.Position
	for !history.Complete {
		event, err := sub.Next(ctx)
		if err != nil {
			log.Fatal(err)
		}
		checkerEvent := toCheckerEvent(event, position)
		if checkerEvent.Kind == 0 {
			continue
		}
		if position == nil {
			close(subscribed)
		}
		position, checkerEvent.Tick = new(sub.Position()), monotonicNow()
		history.Events = append(history.Events, checkerEvent)
		frame, isFrame := event.(*clientlib.Frame)
		history.Complete = isFrame && string(frame.Payload) == finalPayload
	}
	return history
}

// toCheckerEvent converts a client event to the form that servicetest.Check uses to verify
// delivery guarantees. It returns the zero Event for events that are not checked. position
// is the subscription's position before the event, or nil for the first event.
func toCheckerEvent(event clientlib.Event, position *clientlib.Position) servicetest.Event {
	switch e := event.(type) {
	case *clientlib.Subscribed:
		s := servicetest.Event{Kind: servicetest.EventSubscribed, Position: backlog.Position(e.ResumeAfter), Resumed: e.Resumed, Start: servicetest.StartOldest}
		if position != nil {
			s.Start, s.Requested = servicetest.StartAfter, backlog.Position(*position)
		}
		return s
	case *clientlib.Frame:
		return servicetest.Event{Kind: servicetest.EventFrame, Position: backlog.Position(e.Position),
			Content: servicetest.ContentOf(&fanfarev1.FrameInput{Payload: e.Payload})}
	case *clientlib.Gap:
		return servicetest.Event{Kind: servicetest.EventGap, Position: backlog.Position(e.ResumeAfter), Reason: fanfarev1.GapReason(e.Reason)}
	case *clientlib.CaughtUp:
		return servicetest.Event{Kind: servicetest.EventCaughtUp, Position: backlog.Position(e.Position)}
	case *clientlib.Interrupted:
		return servicetest.Event{Kind: servicetest.EventEnd, HasKnownCause: e.Err != nil, EndReason: fmt.Sprint(e.Err)}
	default:
		return servicetest.Event{}
	}
}
