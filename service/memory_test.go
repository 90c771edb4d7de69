package service

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/binary"
	"io"
	"maps"
	"net"
	"path"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/mem"
	reflectionv1 "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/internal/work"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const (
	unknownMethod = "/fanfare.v1.FanfareService/Unknown"
	// hostileQuota is the size of the call and subscription quotas.
	hostileQuota = 16
)

// A hostileLoad is what one identity sends on one connection, without reading any response.
type hostileLoad struct {
	calls int
	// requests are sent on each call.
	requests []proto.Message
	// If readsSocket is true, only HTTP/2 flow control keeps the server from sending.
	readsSocket bool
	// halfClose lets a client-streaming call finish, which releases its quota.
	halfClose bool
	// cancel resets each call once the server has answered it.
	cancel bool
	// stallStore keeps the identity's writes waiting.
	stallStore bool
	// queuedBytes is what the identity's publish queue may hold besides. Its size is fixed.
	queuedBytes int
}

// hostileLoads returns loads that fit any method, and loads that exploit what a method does with
// particular fields.
func hostileLoads(method string) map[string]hostileLoad {
	valid := []proto.Message{validRequests[method]}
	if method == unknownMethod {
		valid[0] = &emptypb.Empty{}
	}
	padded := []proto.Message{proto.Clone(valid[0])}
	padded[0].ProtoReflect().SetUnknown(protowire.AppendBytes(protowire.AppendTag(nil, 999, protowire.BytesType), make([]byte, 256<<10)))
	queuedPadding := 0
	if methods[method].Publishes {
		queuedPadding = hostileQuota * proto.Size(padded[0])
	}
	loads := map[string]hostileLoad{
		"finished calls": {calls: 1000, requests: valid, halfClose: true},
		"canceled calls": {calls: 1000, requests: valid, cancel: true},
		"padding":        {calls: hostileQuota, requests: padded, readsSocket: true, stallStore: true, queuedBytes: queuedPadding},
	}
	quoted := &fanfarev1.FrameInput{Channel: "chat", Headers: map[string]string{backlog.ReservedPrefix + strings.Repeat("\u00ad", 4000): ""}}
	pipeline := func(frame *fanfarev1.FrameInput, count int) []proto.Message {
		return []proto.Message{&fanfarev1.PublishPipelineRequest{Frame: frame, MoreFrames: slices.Repeat([]*fanfarev1.FrameInput{frame}, count), IndependentFrames: true}}
	}
	switch path.Base(method) {
	case "Publish":
		loads["quoted field"] = hostileLoad{calls: 100, requests: []proto.Message{&fanfarev1.PublishRequest{Frame: quoted}}}
	case "PublishPipeline":
		large := &fanfarev1.FrameInput{Channel: "chat", Payload: make([]byte, 8<<10)}
		loads["quoted field"] = hostileLoad{calls: 4, requests: pipeline(quoted, 100), readsSocket: true}
		loads["large message"] = hostileLoad{calls: hostileQuota, requests: pipeline(large, 1000), stallStore: true, queuedBytes: 96 << 20}
		loads["many fields"] = hostileLoad{calls: hostileQuota, requests: pipeline(&fanfarev1.FrameInput{}, 120_000), readsSocket: true, queuedBytes: 96 << 20}
	case "Work":
		fail := &fanfarev1.WorkRequest{Action: &fanfarev1.WorkRequest_Fail{Fail: &fanfarev1.FailTaskRequest{TaskId: 1, LeaseToken: "token", Error: strings.Repeat("x", 256<<10)}}}
		loads["long errors"] = hostileLoad{calls: 1, requests: append(valid, slices.Repeat([]proto.Message{fail}, 32)...), stallStore: true}
	case "ServerReflectionInfo":
		echo := &reflectionv1.ServerReflectionRequest{Host: strings.Repeat("x", maxQueryBytes-10), MessageRequest: &reflectionv1.ServerReflectionRequest_ListServices{}}
		loads["echo"] = hostileLoad{calls: 3, requests: []proto.Message{echo}, halfClose: true, readsSocket: true}
		loads["many echoes"] = hostileLoad{calls: 100, requests: []proto.Message{echo}, halfClose: true, readsSocket: true}
	}
	return loads
}

// The test measures the heap, so it does not run in parallel.
func TestMethods_BoundMemoryOfOneIdentity(t *testing.T) {
	testenv.MeasuresMemory(t)
	const requestBudget, responseBudget, slack = 512 << 10, 256 << 10, 1 << 20
	for _, method := range append(slices.Sorted(maps.Keys(methods)), unknownMethod) {
		for name, load := range hostileLoads(method) {
			t.Run(path.Base(method)+"/"+name, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					fx := newQuotaFixture(t, limits.Quota{Calls: hostileQuota, Subscriptions: hostileQuota})
					budgets := fx.cfg.Budgets
					budgets.Anonymous.Size, budgets.Requests.Size, budgets.Responses.Size = requestBudget, requestBudget, responseBudget
					if load.stallStore {
						fx.Server.store = stallingStore{fx.Server.store}
						fx.tasks = work.New(stallingTaskStore{fx.taskStore, t.Context()}, work.Config{})
					}
					listener := bufconn.Listen(4 << 10)
					serveOn(t, fx.Server, networkListener{listener}, grpc.ForceServerCodecV2(pinningCodec{grpcsend.NewCodec()}))
					fx.conn = dialInMemory(t, listener, insecure.NewCredentials())

					before := testenv.LiveHeap()
					load.send(t, listener, method)
					assert.Less(t, testenv.LiveHeap()-before, requestBudget+responseBudget+load.queuedBytes+slack)
					runtime.KeepAlive(load)
					if method != unknownMethod {
						assert.Equal(t, "ok", fx.callOutcome(t, tenantContext(t, "alice"), method))
					}
				})
			})
		}
	}
}

// send uses raw HTTP/2, so that the client holds no memory of its own. It ignores write errors,
// because the server may close the connection.
func (l hostileLoad) send(t *testing.T, listener *bufconn.Listener, method string) {
	conn, err := listener.Dial()
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	framer := http2.NewFramer(conn, nil)
	_, _ = io.WriteString(conn, http2.ClientPreface)
	if l.readsSocket {
		go func() { _, _ = io.Copy(io.Discard, conn) }()
		_ = framer.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize})
	} else {
		_ = framer.WriteSettings()
	}
	all := []auth.Permission{{Channel: "*", Scope: "*"}}
	token := signToken(t, auth.Grant{Subject: "mallory", Lifetime: testLifetime, Permissions: auth.Permissions{
		Subscribe: all, Publish: all, Seal: all, Enqueue: all, Work: all, Admin: methods[method].action == auth.Admin, Edge: methods[method].action == auth.Edge,
	}})
	nextID := uint32(1)
	open := func(method string) (id uint32) {
		var block bytes.Buffer
		for field := range slices.Chunk([]string{":method", "POST", ":authority", "test", ":path", method,
			"content-type", "application/grpc", "grpc-encoding", "gzip", authorizationKey, "Bearer " + token}, 2) {
			_ = hpack.NewEncoder(&block).WriteField(hpack.HeaderField{Name: field[0], Value: field[1]})
		}
		id, nextID = nextID, nextID+2
		_ = framer.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block.Bytes(), EndHeaders: true})
		return id
	}
	open(fanfarev1.FanfareService_Session_FullMethodName) // lifts the limits of anonymous connections

	body := compressMessages(t, l.requests)
	for sent := 0; sent < l.calls; sent += hostileQuota {
		// Open several calls before sending on any, because a call checks the publish rate when it starts.
		ids := make([]uint32, min(hostileQuota, l.calls-sent))
		for i := range ids {
			ids[i] = open(method)
		}
		for _, id := range ids {
			synctest.Wait()
			for chunk := range slices.Chunk(body, 16<<10) {
				_ = framer.WriteData(id, false, chunk)
			}
			if l.halfClose || !methods[method].GRPCOnly {
				_ = framer.WriteData(id, true, nil)
			}
			if synctest.Wait(); l.cancel {
				_ = framer.WriteRSTStream(id, http2.ErrCodeCancel)
			}
		}
		time.Sleep(100 * time.Millisecond)
	}
	synctest.Wait()
}

// compressMessages returns the body of a call. Large messages are compressed, so that they fit in
// the flow-control window.
func compressMessages(t *testing.T, messages []proto.Message) (body []byte) {
	for _, message := range messages {
		data, err := proto.Marshal(message)
		require.NoError(t, err)
		var isCompressed byte
		if len(data) > 1<<10 {
			var compressed bytes.Buffer
			w := gzip.NewWriter(&compressed)
			_, _ = w.Write(data)
			require.NoError(t, w.Close())
			data, isCompressed = compressed.Bytes(), 1
		}
		body = append(binary.BigEndian.AppendUint32(append(body, isCompressed), uint32(len(data))), data...)
	}
	return body
}

// networkListener makes in-memory connections look like TCP. The memory budgets would otherwise
// exempt them.
type networkListener struct{ net.Listener }

func (l networkListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return networkConn{conn}, err
}

type networkConn struct{ net.Conn }

func (networkConn) LocalAddr() net.Addr { return &net.TCPAddr{} }

// pinningCodec keeps every Tracker reachable. Its cleanup would otherwise run outside the synctest
// bubble when the test collects garbage, which is fatal.
type pinningCodec struct{ grpcsend.Codec }

var pinnedTrackers sync.Map

func (c pinningCodec) Marshal(v any) (mem.BufferSlice, error) {
	if m, ok := v.(*grpcsend.Message); ok {
		pinnedTrackers.Store(m.Tracker, nil)
	}
	return c.Codec.Marshal(v)
}

func isHostile(ctx context.Context) bool { return auth.FromContext(ctx).Subject == "mallory" }

// stallingStore never finishes the writes of the hostile identity.
type stallingStore struct{ backlog.Store }

func (s stallingStore) Submit(ctx context.Context, p backlog.Publication, done func(backlog.Outcome, error)) {
	if !isHostile(ctx) {
		s.Store.Submit(ctx, p, done)
		return
	}
	context.AfterFunc(ctx, func() { done(backlog.Outcome{}, ctx.Err()) })
}

func (s stallingStore) SealStream(ctx context.Context, stream backlog.StreamName) (backlog.SealOutcome, error) {
	if isHostile(ctx) {
		<-ctx.Done()
	}
	return s.Store.SealStream(ctx, stream)
}

type stallingTaskStore struct {
	*fakeTaskStore
	// test ends the updates of Work calls, which outlive their calls.
	test context.Context
}

func (s stallingTaskStore) UpdateClaim(ctx context.Context, update backlog.ClaimUpdate, done func(backlog.ClaimResult, error)) {
	if !isHostile(ctx) {
		s.fakeTaskStore.UpdateClaim(ctx, update, done)
		return
	}
	context.AfterFunc(s.test, func() { done(backlog.ClaimResult{}, context.Canceled) })
}
