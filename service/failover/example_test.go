package failover_test

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/failover"
)

// This worker uses the hub at FANFARE_HUB, or a local server if the variable is not set.
func Example() {
	conn, err := failover.New(failover.Config{
		Database: "postgres://app@db.internal/app",
		OnFailover: func(reason failover.Reason, err error) {
			log.Printf("failed over to a local server (%s): %v", reason, err)
		},
	})
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()
	client := clientlib.New(conn)
	defer client.Close()

	ctx := context.Background()
	lobby := clientlib.Stream{Channel: "example/messages", Scope: "lobby"}
	if _, err := client.Publish(ctx, clientlib.FrameInput{Stream: lobby, Payload: []byte("hello")}); err != nil {
		log.Fatal(err)
	}
	subscription := client.Subscribe(ctx, lobby, clientlib.Oldest())
	defer subscription.Close()
	for frame, err := range subscription.Frames(ctx) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("got %s\n", frame.Payload)
	}
}

// The hub is a Fanfare server that the worker processes on a host share. Use HubOnly for
// workers that have no database access or pass on their users' tokens, SendsOwnToken for workers
// with a token of their own, and NoHub to ignore FANFARE_HUB.
func ExampleConfig() {
	for _, cfg := range []failover.Config{
		{Hub: "unix:///run/fanfare/fanfare.sock", HubOnly: true},
		{Hub: "127.0.0.1:7420", Database: "postgres://app@db.internal/app", SendsOwnToken: true},
		{Hub: failover.NoHub, Database: "postgres://app@db.internal/app"},
	} {
		conn, err := failover.New(cfg)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(conn.UsesHub())
		conn.Close()
	}
	// Output:
	// true
	// true
	// false
}

// State is useful for health endpoints.
func ExampleConn_State() {
	conn, err := failover.New(failover.Config{
		Hub:      "unix:///run/fanfare/fanfare.sock",
		Database: "postgres://app@db.internal/app",
	})
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()
	if state := conn.State(); state.Hub {
		fmt.Println("using the hub")
	} else {
		fmt.Printf("using a local server since %s (%s): %v\n", state.Since, state.Reason, state.Err)
	}
	// Output: using the hub
}

// After a failover, this program switches back to the hub when an operator sends SIGHUP.
func ExampleConn_ReturnToHub() {
	conn, err := failover.New(failover.Config{
		Hub:      "unix:///run/fanfare/fanfare.sock",
		Database: "postgres://app@db.internal/app",
	})
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGHUP)
	for range signals {
		if err := conn.ReturnToHub(context.Background()); err != nil {
			log.Print(err)
		}
	}
}
