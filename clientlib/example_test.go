package clientlib_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"log/slog"
	"net/mail"
	"os"
	"slices"
	"time"

	"go.opentelemetry.io/otel/propagation"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/otelclient"
)

// Publish a frame, then replay the stream.
func Example() {
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"))
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	order := clientlib.Stream{Channel: "orders", Scope: "4711"}
	published, err := client.Publish(ctx, clientlib.FrameInput{Stream: order, Payload: []byte("paid"), ContentType: "text/plain"})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println("published with sequence", published.Position.Sequence)

	subscription := client.Subscribe(ctx, order, clientlib.Oldest())
	defer subscription.Close()
	for frame, err := range subscription.Frames(ctx) {
		if err != nil {
			log.Panic(err)
		}
		fmt.Println(frame.Position.Sequence, string(frame.Payload))
		if frame.Position == published.Position {
			break
		}
	}
	// Output:
	// published with sequence 1
	// 1 paid
}

// Connect to several replicas over TLS, with a token, custom timeouts and logging.
func ExampleDial() {
	client, err := clientlib.Dial("fanfare-1.example.com:7420,fanfare-2.example.com:7420",
		clientlib.WithTLS(nil), // trust the system's root CAs
		clientlib.WithToken(os.Getenv("FANFARE_TOKEN")),
		clientlib.WithBackoff(200*time.Millisecond, 10*time.Second),
		clientlib.WithAttemptTimeout(10*time.Second),
		clientlib.WithIdleTimeout(time.Minute),
		clientlib.WithLogger(slog.Default()),
	)
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
}

// Use a connection that the application owns, for example to share it with generated stubs.
func ExampleNew() {
	plaintext := grpc.WithTransportCredentials(insecure.NewCredentials())
	conn, err := grpc.NewClient(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"), append(clientlib.DialOptions(), plaintext, grpc.WithDisableServiceConfig())...)
	if err != nil {
		log.Panic(err)
	}
	defer conn.Close()
	client := clientlib.New(conn)
	defer client.Close()

	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	_, err = client.Publish(ctx, clientlib.FrameInput{Stream: clientlib.Stream{Channel: "greetings"}, Payload: []byte("hello")})
	fmt.Println(err)
	// Output: <nil>
}

// Optimistic concurrency: store a frame only if the stream's head (its newest position)
// has not changed.
func ExampleClient_Publish_expected() {
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"))
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	seat := clientlib.Stream{Channel: "seats", Scope: "12F"}
	book := func(name string) {
		_, err := client.Publish(ctx, clientlib.FrameInput{Stream: seat, Payload: []byte(name), Expected: &clientlib.Expected{Sequence: 0}})
		var publishErr *clientlib.Error
		if errors.As(err, &publishErr) && publishErr.Reason == clientlib.ReasonExpectationFailed {
			fmt.Println(name, "is too late: the head sequence is already", publishErr.Position.Sequence)
			return
		}
		fmt.Println(name, "has the seat", err)
	}
	book("Ada")
	book("Grace")
	// Output:
	// Ada has the seat <nil>
	// Grace is too late: the head sequence is already 1
}

// A caller-supplied idempotency key prevents duplicates across restarts of the
// publisher.
func ExampleClient_Publish_key() {
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"))
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	payment := clientlib.FrameInput{Stream: clientlib.Stream{Channel: "payments"}, Payload: []byte("10 €"), IdempotencyKey: "invoice 17"}
	for range 2 {
		published, err := client.Publish(ctx, payment)
		fmt.Println(published.Position.Sequence, published.Duplicate, err)
	}
	// Output:
	// 1 false <nil>
	// 1 true <nil>
}

// Without an idempotency key, the caller must handle an unknown outcome.
func ExampleWithoutIdempotencyKeys() {
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"), clientlib.WithoutIdempotencyKeys())
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	_, err = client.Publish(ctx, clientlib.FrameInput{Stream: clientlib.Stream{Channel: "cursors"}, Payload: []byte("3,4"), Ephemeral: true})
	if errors.Is(err, clientlib.ErrOutcomeUnknown) {
		err = nil // the next cursor update supersedes this one
	}
	fmt.Println(err)
	// Output: <nil>
}

// Publish to several streams atomically.
func ExampleClient_PublishBatch() {
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"))
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	from, to := clientlib.Stream{Channel: "accounts", Scope: "1"}, clientlib.Stream{Channel: "accounts", Scope: "2"}
	results, err := client.PublishBatch(ctx, []clientlib.FrameInput{
		{Stream: from, Payload: []byte("-10")}, {Stream: to, Payload: []byte("+10")},
	})
	fmt.Println(len(results), err)
	// Output: 2 <nil>
}

// Publish many frames without waiting for each acknowledgment.
func ExampleClient_NewPublisher() {
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"))
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	publisher := client.NewPublisher(ctx, clientlib.WithWindow(100, 1<<20))
	var pending []*clientlib.Pending
	for i := range 1000 {
		p, err := publisher.Publish(ctx, clientlib.FrameInput{Stream: clientlib.Stream{Channel: "samples"}, Payload: fmt.Append(nil, i)})
		if err != nil {
			log.Panic(err)
		}
		pending = append(pending, p)
	}
	for _, p := range pending {
		if _, err := p.Wait(ctx); err != nil {
			fmt.Printf("failed to publish %s (idempotency key %s): %v\n", p.Frame().Payload, p.Frame().IdempotencyKey, err)
		}
	}
	if err := publisher.Close(); err != nil {
		log.Panic(err)
	}
	last, err := pending[999].Wait(ctx)
	fmt.Println(last.Position.Sequence, err)
	// Output: 1000 <nil>
}

// Handle every event type.
func ExampleClient_Subscribe() {
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"))
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	room := clientlib.Stream{Channel: "chat", Scope: "lobby"}
	for _, text := range []string{"hi", "anybody here?", "yes"} {
		if _, err := client.Publish(ctx, clientlib.FrameInput{Stream: room, Payload: []byte(text)}); err != nil {
			log.Panic(err)
		}
	}

	subscription := client.Subscribe(ctx, room, clientlib.Last(2), clientlib.WithReadAhead(64<<10))
	defer subscription.Close()
	for caughtUp := false; !caughtUp; {
		event, err := subscription.Next(ctx)
		if errors.Is(err, io.EOF) {
			return // the stream was closed
		}
		if err != nil {
			log.Panic(err) // transient errors are retried automatically
		}
		switch event := event.(type) {
		case *clientlib.Subscribed:
			fmt.Println("subscribed; the head is", event.Head.Sequence)
		case *clientlib.Frame:
			fmt.Println(event.Position.Sequence, string(event.Payload))
		case *clientlib.CaughtUp:
			fmt.Println("caught up")
			caughtUp = true
		case *clientlib.Gap:
			fmt.Println("frames are missing:", event.Reason)
		case *clientlib.Status:
			fmt.Println("server is listening:", event.Listening)
		case *clientlib.Interrupted:
			fmt.Println("retrying in", event.RetryIn, "because of", event.Err)
		case *clientlib.Closed:
			fmt.Println("the stream was closed after", event.Last.Sequence)
		}
	}
	// Output:
	// subscribed; the head is 3
	// 2 anybody here?
	// 3 yes
	// caught up
}

// Save the position after each frame to resume after a restart.
func ExampleSubscription_Position() {
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"))
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	jobs := clientlib.Stream{Channel: "jobs"}
	for i := range 5 {
		if _, err := client.Publish(ctx, clientlib.FrameInput{Stream: jobs, Payload: fmt.Append(nil, "job ", i+1)}); err != nil {
			log.Panic(err)
		}
	}

	savedPosition := "" // a real application keeps this in a file or a database
	processJobs := func(count int) {
		start := clientlib.Oldest()
		if savedPosition != "" {
			position, err := clientlib.ParsePosition(savedPosition)
			if err != nil {
				log.Panic(err)
			}
			start = clientlib.After(position)
		}
		subscription := client.Subscribe(ctx, jobs, start)
		defer subscription.Close()
		for frame, err := range subscription.Frames(ctx) {
			if err != nil {
				log.Panic(err)
			}
			fmt.Println(string(frame.Payload))
			savedPosition = subscription.Position().String()
			if count--; count == 0 {
				return
			}
		}
	}
	processJobs(2)
	fmt.Println("restart")
	processJobs(3)
	// Output:
	// job 1
	// job 2
	// restart
	// job 3
	// job 4
	// job 5
}

// Multiplex many subscriptions over one RPC.
func ExampleWithSession() {
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"), clientlib.WithSession())
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	var subscriptions []*clientlib.Subscription
	for i := range 100 {
		s := client.Subscribe(ctx, clientlib.Stream{Channel: "sensors", Scope: fmt.Sprint(i)}, clientlib.Live())
		defer s.Close()
		subscriptions = append(subscriptions, s)
	}
	acknowledged := 0
	for _, s := range subscriptions {
		event, err := s.Next(ctx)
		if _, ok := event.(*clientlib.Subscribed); ok && err == nil {
			acknowledged++
		}
	}
	fmt.Println(acknowledged)
	// Output: 100
}

// Cache a token, and fetch a new one when the client asks for a refresh.
func ExampleWithTokenSource() {
	token := ""
	source := func(ctx context.Context, refresh bool) (string, error) {
		if token == "" || refresh {
			token = "new-token" // a real application asks its identity provider
		}
		return token, nil
	}
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"), clientlib.WithTokenSource(source))
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	_, err = client.Publish(ctx, clientlib.FrameInput{Stream: clientlib.Stream{Channel: "news"}, Payload: []byte("hello")})
	fmt.Println(err)
	// Output: <nil>
}

// Continue the publisher's trace in a subscriber.
func ExampleClient_FrameContext() {
	tracerProvider, meterProvider := sdktrace.NewTracerProvider(), sdkmetric.NewMeterProvider()
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"), otelclient.WithTelemetry(otelclient.Config{
		TracerProvider: tracerProvider,
		MeterProvider:  meterProvider,
		Propagator:     propagation.TraceContext{},
	}))
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	ctx, span := tracerProvider.Tracer("example").Start(ctx, "request")
	news := clientlib.Stream{Channel: "news", Scope: "traced"}
	if _, err := client.Publish(ctx, clientlib.FrameInput{Stream: news, Payload: []byte("hello"), Seal: true}); err != nil {
		log.Panic(err)
	}
	span.End()
	sub := client.Subscribe(ctx, news, clientlib.Oldest())
	defer sub.Close()
	for frame, err := range sub.Frames(ctx) {
		if err != nil {
			log.Panic(err)
		}
		frameCtx := client.FrameContext(context.Background(), frame)
		fmt.Println(trace.SpanContextFromContext(frameCtx).TraceID() == span.SpanContext().TraceID())
	}
	// Output: true
}

// Classify a failed publish.
func ExampleError() {
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"))
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	adviceFor := func(err error) string {
		var e *clientlib.Error
		switch {
		case err == nil:
			return "published"
		case errors.Is(err, clientlib.ErrOutcomeUnknown):
			return "check whether it was published"
		case errors.Is(err, clientlib.ErrClosed):
			return "create a new client"
		case !errors.As(err, &e):
			return "nothing was sent"
		}
		switch e.Reason {
		case clientlib.ReasonInvalidField:
			return "fix " + e.Field
		case clientlib.ReasonKeyConflict, clientlib.ReasonPartlyDuplicate:
			return "use a different idempotency key"
		case clientlib.ReasonExpectationFailed:
			return fmt.Sprint("conflict: the head sequence is ", e.Position.Sequence)
		case clientlib.ReasonPublishQueueFull, clientlib.ReasonLimitReached, clientlib.ReasonDraining:
			return fmt.Sprint("retry in ", e.RetryIn)
		default:
			return "unexpected error"
		}
	}
	news := clientlib.Stream{Channel: "news", Scope: "errors"}
	for _, frame := range []clientlib.FrameInput{
		{Stream: news, IdempotencyKey: "first"},
		{Stream: news, IdempotencyKey: "first", Payload: []byte("another")},
		{Stream: news, Expected: &clientlib.Expected{Sequence: 7}},
		{Stream: news, EventType: "two\nlines"},
	} {
		_, err := client.Publish(ctx, frame)
		fmt.Println(adviceFor(err))
	}
	client.Close()
	_, err = client.Subscribe(ctx, news, clientlib.Live()).Next(ctx)
	fmt.Println(adviceFor(err))
	// Output:
	// published
	// use a different idempotency key
	// conflict: the head sequence is 1
	// fix frame.event_type
	// create a new client
}

// After a gap, an application that depends on every frame must reload its state from
// another source.
func ExampleGap() {
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"))
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	news := clientlib.Stream{Channel: "news", Scope: "gaps"}
	if _, err := client.Publish(ctx, clientlib.FrameInput{Stream: news, Payload: []byte("hello")}); err != nil {
		log.Panic(err)
	}

	stalePosition := clientlib.Position{Epoch: 1, Sequence: 1} // saved before the stream was recreated
	subscription := client.Subscribe(ctx, news, clientlib.After(stalePosition))
	defer subscription.Close()
	for event, err := range subscription.All(ctx) {
		if err != nil {
			log.Panic(err)
		}
		switch event := event.(type) {
		case *clientlib.Gap:
			switch event.Reason {
			case clientlib.GapEphemeralMaybeMissed:
				fmt.Println("no durable frame is missing")
			case clientlib.GapTrimmed:
				fmt.Println("frames before", event.Oldest, "were trimmed")
			case clientlib.GapEpochChanged, clientlib.GapAhead:
				fmt.Println("history changed; continuing after", event.ResumeAfter.Sequence)
			default:
				fmt.Println("frames are missing:", event.Reason)
			}
		case *clientlib.Frame:
			fmt.Printf("%d %s\n", event.Position.Sequence, event.Payload)
			return
		}
	}
	// Output:
	// history changed; continuing after 0
	// 1 hello
}

// Subscriptions recover from interruptions automatically, but some causes deserve an
// alert.
func ExampleInterrupted() {
	shouldAlert := func(interrupted *clientlib.Interrupted) bool {
		var e *clientlib.Error
		if !errors.As(interrupted.Err, &e) {
			return true
		}
		switch e.Reason {
		case clientlib.ReasonDraining, clientlib.ReasonMaxCallAge:
			return false // routine server behavior
		case clientlib.ReasonSlowSubscriber:
			return true // the consumer is too slow
		default:
			return interrupted.RetryIn > time.Second // several attempts have failed
		}
	}
	fmt.Println(shouldAlert(&clientlib.Interrupted{Err: &clientlib.Error{Reason: clientlib.ReasonDraining}}))
	fmt.Println(shouldAlert(&clientlib.Interrupted{Err: &clientlib.Error{Reason: clientlib.ReasonSlowSubscriber}}))
	// Output:
	// false
	// true
}

// Read a stream's backlog page by page, without subscribing.
func ExampleClient_ReadFrames() {
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"))
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	history := clientlib.Stream{Channel: "orders/history", Scope: "4711"}
	for _, state := range []string{"placed", "paid", "shipped"} {
		if _, err := client.Publish(ctx, clientlib.FrameInput{Stream: history, Payload: []byte(state)}); err != nil {
			log.Panic(err)
		}
	}

	options := clientlib.ReadOptions{Limit: 2}
	for {
		page, err := client.ReadFrames(ctx, history, options)
		if err != nil {
			log.Panic(err)
		}
		if page.Gap != nil {
			fmt.Println("frames are missing:", page.Gap.Reason)
		}
		for _, frame := range page.Frames {
			fmt.Println(frame.Position.Sequence, string(frame.Payload))
		}
		if len(page.Frames) == 0 {
			break
		}
		options.After = &page.Next
	}
	// Output:
	// 1 placed
	// 2 paid
	// 3 shipped
}

// Join a room, and follow its members.
func ExampleClient_WatchPresence() {
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"))
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	room := clientlib.Stream{Channel: "documents", Scope: "budget"}
	// With authentication, leave the name empty: it is the token's subject.
	me := clientlib.Member{Name: "ann", Info: "editing"}
	for update, err := range client.WatchPresence(ctx, room, clientlib.WithJoin(me)) {
		if err != nil {
			log.Panic(err)
		}
		if slices.Contains(update.Members, me) {
			fmt.Println("present:", update.Members)
			break // Leaving the loop ends the watch and, after a grace period, the membership.
		}
	}
	// Output: present: [{ann editing}]
}

// Store a task for one worker of a group. A unique key prevents a second copy of an unfinished task.
func ExampleClient_Enqueue() {
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"))
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	options := clientlib.EnqueueOptions{Delay: time.Hour, UniqueKey: "cart-42"}
	for range 2 {
		task, err := client.Enqueue(ctx, "reminders", "senders", []byte("cart 42"), options)
		if err != nil {
			log.Panic(err)
		}
		fmt.Println("duplicate:", task.Duplicate)
	}
	// Output:
	// duplicate: false
	// duplicate: true
}

// Run a worker. The handler's result completes the task, retries it or marks it as dead.
func ExampleClient_Work() {
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"))
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if _, err := client.Enqueue(ctx, "mail", "senders", []byte("ann@example.com"), clientlib.EnqueueOptions{}); err != nil {
		log.Panic(err)
	}

	err = client.Work(ctx, "mail", "senders", func(_ context.Context, task *clientlib.Task) error {
		address, err := mail.ParseAddress(string(task.Payload))
		if err != nil {
			return clientlib.Permanent(err) // a retry would not help
		}
		if task.Attempt == 1 { // stands for a response with status 429
			return clientlib.RetryAfter(100*time.Millisecond, nil)
		}
		fmt.Println("sent to", address.Address, "in attempt", task.Attempt)
		cancel() // A real worker runs until the process gets a signal.
		return nil
	}, clientlib.WorkOptions{Concurrency: 8})
	if err != nil {
		log.Panic(err)
	}
	// Output: sent to ann@example.com in attempt 2
}
