// Package service implements Fanfare's gRPC API. It validates and authorizes requests,
// publishes to a [backlog.Store], delivers frames from a [hub.Hub], reports readiness,
// and drains connections on shutdown.
//
// # Lifecycle
//
// [New] starts no goroutines, and the package opens no sockets. Build a grpc.Server with
// [Server.ServerOptions], pass it to [Server.Register], and call [Server.Run] to keep
// readiness up to date. [Server.Drain] shuts the server down gracefully.
//
// # Streaming calls
//
// The Subscribe and Session handlers only wait for their call to end. A shared pool of
// goroutines sends the messages without ever blocking (see streamWriter and package
// grpcsend), so a stalled client costs a cursor and a few buffered messages and delays
// no other client.
//
// PublishStream has its own sending goroutine, which blocks while the client does not
// read. The handler supervises it and returns after the write timeout, which makes
// grpc-go abort the blocked send.
//
// # Encoding
//
// [EncodeFrame] encodes each frame once, as one element of SubscribeResponse.frames. All
// subscribers share those bytes, and a message with several frames is their
// concatenation.
//
// # Errors
//
// toRPCError maps domain errors to gRPC statuses. Database driver messages appear in the
// log, never in a status.
//
// # Adding an RPC
//
// Declare it in proto/fanfare/v1/fanfare.proto, add it to the table in methods.go, and
// implement it as a method of [Server].
package service
