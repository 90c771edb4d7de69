// Package embedded runs Fanfare inside a Go application, on the application's PostgreSQL database.
// There is no separate server to deploy.
//
// # Start a server
//
// Call [Start] once, early in main. It creates or upgrades Fanfare's schema, and returns when the
// server is ready:
//
//	fanfare, err := embedded.Start(ctx, embedded.Config{Database: databaseURL})
//	if err != nil {
//		return err
//	}
//	defer fanfare.Close()
//
// Every instance of the application does the same. All servers on one schema share their streams and
// tasks, including any "fanfare serve". An embedded server never changes the settings that are saved
// in the schema.
//
// # Publish and subscribe
//
// Send frames from your own transactions, with any driver:
//
//	_, err = tx.Exec(ctx, "select fanfare.send('orders', $1, $2)", tenant, orderJSON)
//
// [Server.Client] subscribes, publishes and runs tasks; see [clientlib.Client]:
//
//	orders := clientlib.Stream{Channel: "orders", Scope: tenant}
//	sub := fanfare.Client().Subscribe(ctx, orders, clientlib.Oldest())
//	defer sub.Close() // Leaving the loop does not end the subscription.
//	for frame, err := range sub.Frames(ctx) {
//		…
//	}
//
// # Serve browsers
//
// The server opens no port and checks no tokens. Mount the handlers of packages clientlib/sse and
// clientlib/browser on your own HTTP server, and authorize each request with your own session:
//
//	events := sse.New(fanfare.Client(), sse.Config{Authorize: authorize, MaxAge: time.Minute, Logger: slog.Default()})
//	defer events.Close()
//	server.RegisterOnShutdown(events.Close)
//	mux.Handle("/v1/events", events)
//	mux.Handle("/v1/events/", events)
//	mux.Handle("/fanfare.js", browser.Handler())
//
// The guide docs/guides/embedding.md has a complete application. It also covers database roles,
// upgrades, poolers and middleware.
package embedded
