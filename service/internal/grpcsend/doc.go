// Package grpcsend sends messages on many gRPC calls without blocking, and reports when
// grpc-go has written them. It depends on undocumented and experimental behavior of
// grpc-go's transport. ARCHITECTURE.md lists the other code that does.
//
// [ServerOptions] attaches a [Conn] to every call and installs a [Codec] that accepts
// pre-encoded bytes in a [Message]. Each Message has a [Tracker], which counts the
// messages that grpc-go still holds. A [Stream] uses that count to avoid sends that would
// block, so a small [Pool] of goroutines can serve all streams.
//
// Separately, a [Limiter] caps the number of connections and the memory that clients can
// make grpc-go hold. It observes each connection's HTTP/2 frames and counts each call's
// memory against one of three limits: for unauthenticated calls, for requests that no
// handler has read, or for responses that have not been written.
//
// # Assumptions about grpc-go
//
// assumptions_test.go checks each of these against a real server. If one of those tests
// fails after an upgrade, adapt this package before releasing.
//
//  1. Write quota: SendMsg does not block, whatever the message size, while less than
//     64 KiB of the stream's earlier messages are unwritten.
//  2. Buffer lifetime: if a message ends with an empty mem.Buffer, grpc-go holds exactly
//     one reference to that buffer, and frees it once the message is written to the
//     connection.
//  3. Handler return: unwritten messages outlive the handler and are still delivered, and
//     a blocked SendMsg returns when the handler returns.
//  4. Cancellation: grpc-go drops the unwritten messages of a canceled call, unless its
//     writer is blocked. It frees them or leaves them to the garbage collector.
//  5. Connection identity: the AuthInfo from ServerHandshake is visible to the
//     grpc.InTapHandle callback, and the context that the callback returns is passed to
//     the handler. Closing the handshake's net.Conn ends the connection's calls, and
//     grpc-go closes that net.Conn when the client disconnects.
//  6. Codec: grpc-go passes messages to the server's codec unchanged, and sends the
//     returned buffers in order without modifying them.
//  7. Frame order: the grpc.InTapHandle callback runs on the connection's reader goroutine
//     before the next HTTP/2 frame is read. Every stream ends with trailers or a reset.
//  8. Deferred reads: until the handler reads, a client can send at most one HTTP/2
//     flow-control window of data on the stream. A request of up to half a window can
//     always arrive in full before the handler reads.
//  9. Status: the transport stream's WriteStatus method ends a call and interrupts RecvMsg.
//  10. Flushing: grpc-go flushes a partly filled write buffer only when it has nothing
//     else to send.
//  11. Receive buffers: pooled buffers for DATA frames are 4 KiB or 16 KiB in size.
//
// Assumption 2 holds only for uncompressed responses, because compression copies the
// message. Callers must disable compression with grpc.SetSendCompressor.
package grpcsend
