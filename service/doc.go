// Package service implements Fanfare's gRPC API. It validates and authorizes requests,
// publishes to a [backlog.Store], delivers frames from a [hub.Hub], reports readiness,
// and drains connections on shutdown.
//
// This package is not part of the supported Go API and may change in any release.
//
// # Lifecycle
//
// [New] starts no goroutines, and the package opens no sockets. Build a grpc.Server with
// [Server.ServerOptions], pass it to [Server.Register], and call [Server.Run] to keep
// readiness up to date. [Server.Drain] shuts the server down gracefully.
//
// # Streaming calls
//
// The Subscribe and Session handlers do not send frames themselves; they wait for the call
// to end. A shared pool of goroutines sends the messages without ever blocking (see
// callWriter and package grpcsend), so a stalled client does not delay other clients. For
// a stalled client, the server keeps only a stream position and a few buffered messages.
//
// PublishPipeline has its own sending goroutine, which blocks while the client does not
// read. If a send stays blocked for longer than the write timeout, the handler returns,
// which makes grpc-go abort the send.
//
// # Encoding
//
// [EncodeFrame] encodes each frame once, as one element of SubscribeResponse.frames. All
// subscribers share those bytes, and a message with several frames is built by
// concatenating the encoded frames.
//
// # Errors
//
// toRPCError maps domain errors to gRPC statuses. Database driver messages appear in the
// log, never in a status.
//
// # Adding an RPC
//
// Declare the RPC in proto/fanfare/v1/fanfare.proto, add it to the table in methods.go,
// and implement it as a method of [Server].
package service
