// Package clientlib publishes frames (messages) to Fanfare servers and subscribes to streams.
//
// This program connects to a local "fanfare serve", publishes a frame, and prints the stream's
// stored frames followed by each new one:
//
//	package main
//
//	import (
//		"context"
//		"fmt"
//		"log"
//
//		"github.com/fanfare-io/fanfare/clientlib"
//	)
//
//	func main() {
//		client, err := clientlib.Dial("127.0.0.1:7420")
//		if err != nil {
//			log.Fatal(err)
//		}
//		defer client.Close()
//
//		ctx := context.Background()
//		lobby := clientlib.Stream{Channel: "chat/messages", Scope: "lobby"}
//		if _, err := client.Publish(ctx, clientlib.FrameInput{Stream: lobby, Payload: []byte("hello")}); err != nil {
//			log.Fatal(err)
//		}
//		sub := client.Subscribe(ctx, lobby, clientlib.Oldest())
//		defer sub.Close() // Leaving the loop does not end the subscription.
//		for frame, err := range sub.Frames(ctx) {
//			if err != nil {
//				log.Fatal(err)
//			}
//			fmt.Println(frame.Position, string(frame.Payload))
//		}
//	}
//
// [Dial] returns a [Client], which handles all retries:
//
//   - A publish is retried if the frame was definitely not stored, or if an idempotency
//     key makes the retry safe. Durable frames get a key by default.
//   - A subscription reconnects after any transient error and resumes from its last
//     position on any replica.
//   - Subscriptions, workers and publishes leave a replica that is frozen or has lost its
//     database. While the database is down for all replicas, subscriptions stay open.
//
// Retries use exponential backoff with jitter and honor the server's retry delay.
//
// # Delivery guarantees
//
// A subscription receives each durable frame exactly once and in order, across
// reconnects. If frames were lost, a [Gap] reports the loss and where delivery
// continues. The client enforces this guarantee itself: it discards duplicates, and
// resubscribes if the server skips a sequence number without sending a Gap.
//
// [Subscription.Frames] yields only frames, and fails with a [GapError] if durable frames
// were lost. [Subscription.All] yields every [Event] and continues after a gap.
//
// [Client.Watch] follows only the newest frame of each stream under a scope prefix, as a map.
//
// Ephemeral frames are not stored, so a subscription receives them only while it is
// connected, that is, from [Subscribed] until [Interrupted]. They are never delivered
// twice. After reconnecting to a stream that is known to carry ephemeral frames, the
// subscription reports a Gap with the reason [GapEphemeralMaybeMissed].
//
// To resume after a restart, save [Subscription.Position] after processing each frame.
// This gives at-least-once processing, or exactly-once processing if the position is
// saved in the same transaction as the frame's effects. Several instances must also share
// that position, as docs/guides/consumers.md in the repository describes.
//
// # Finite streams and history
//
// [Client.SealStream] or [FrameInput.Seal] ends a stream and keeps its frames, whereas
// [Client.CloseStream] discards them. [Client.GetStream] and [Client.ReadFrames] read a
// stream's state and backlog without subscribing.
//
// # Presence
//
// A subscription with [WithJoin] makes its user a member of the stream. [Client.GetPresence]
// returns the members, and [Client.WatchPresence] yields them after each change.
//
// # Tasks
//
// [Client.Enqueue] stores a task, which is delivered to one of the workers in a named
// group. [Client.Work] runs a worker. A task may run more than once, but only one
// completion is accepted. To list, requeue or cancel tasks, use the generated
// TaskServiceClient.
//
// # Goroutines and memory
//
// Each subscription uses one goroutine and one RPC. With [WithSession], all
// subscriptions share two goroutines and one RPC. A subscription buffers at most its
// [WithReadAhead] limit plus one message. A [Publisher] uses two goroutines and buffers
// frames up to the limits set with [WithWindow].
//
// # Telemetry
//
// Telemetry is off by default, and this package does not depend on OpenTelemetry. For traces
// and metrics, use [github.com/fanfare-io/fanfare/clientlib/otelclient].
package clientlib
