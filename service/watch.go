package service

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/livemap"
	"github.com/fanfare-io/fanfare/backlog/subscriptionlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/internal/hub"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

// Watches returns the copies of the watched prefixes, which must receive the events of the bus.
func (s *Server) Watches() *livemap.StoreFeed { return s.watches }

// Watch implements FanfareService.
func (s *Server) Watch(req *fanfarev1.WatchRequest, stream fanfarev1.FanfareService_WatchServer) (err error) {
	ctx := stream.Context()
	caller := s.caller(ctx)
	prefix := backlog.Prefix{Channel: req.GetChannel(), ScopePrefix: req.GetScopePrefix()}
	log := s.newLogEntry(ctx, backlog.StreamName{Channel: prefix.Channel, Scope: prefix.ScopePrefix}).ForWatch()
	defer func() { endLogEntry(log, err) }()
	switch err := prefix.Validate(); {
	case err != nil:
		return toRPCError(err)
	case !caller.AllowsPrefix(prefix):
		return &rpcError{code: codes.PermissionDenied, reason: fanfarev1.ErrorReason_ERROR_REASON_PERMISSION_DENIED, message: auth.PrefixDeniedMessage(prefix)}
	case s.RefusesSubscriptions():
		return toRPCError(hub.ErrNotListening)
	}
	conn, err := s.admitCall(ctx)
	if err != nil {
		return err
	}
	c := &watchCall{id: rand.Text(), log: log}
	c.open(s, conn, stream, c, (*fanfarev1.WatchResponse)(nil), s.jitteredMaxAge())
	if req.GetReportRevocations() {
		c.startReports()
	}
	watcher := s.watches.Watch(prefix, caller.QuotaOwner().ID, c.wake)
	s.watchers.Store(c.id, watcher)
	c.mu.Lock()
	c.watcher = watcher
	c.mu.Unlock()
	c.wake()

	err = c.wait()
	c.close()
	s.watchers.Delete(c.id)
	watcher.Close()
	s.releaseCall(ctx, c.sender.Tracker())
	return err
}

// ConfirmWatch implements FanfareService. Only the client of the Watch call knows the ID.
func (s *Server) ConfirmWatch(_ context.Context, req *fanfarev1.ConfirmWatchRequest) (*fanfarev1.ConfirmWatchResponse, error) {
	watcher, found := s.watchers.Load(req.GetWatchId())
	if found {
		watcher.(*livemap.Watcher).Resync()
	}
	return &fanfarev1.ConfirmWatchResponse{Found: found}, nil
}

// watchCall implements messageSource for a Watch call. callWriter.mu guards its fields.
type watchCall struct {
	callWriter
	id      string
	watcher *livemap.Watcher // nil at first
	log     *subscriptionlog.Entry
	// synced is true once the first Synced is pending or has been sent.
	synced bool
}

func (c *watchCall) prepareNextLocked() bool {
	switch {
	case c.hasPending:
		return true
	case c.closeErr != nil:
		c.setMessageLocked(&fanfarev1.WatchResponse{Notice: &fanfarev1.WatchResponse_Reconnect{
			Reconnect: &fanfarev1.Reconnect{RetryIn: durationpb.New(c.closeErr.retryIn)},
		}})
		c.pendingIsFinal = true
		return true
	case c.watcher == nil:
		return false
	}
	var fields [][]byte
	size := 0
	notice, err := c.watcher.Next(c.paused, func(change []byte) bool {
		if size += len(change); size > grpcsend.MaxMessageBytes && len(fields) > 0 {
			return false
		}
		fields = append(fields, change)
		return true
	})
	if err != nil {
		c.endLocked(c.finalStatus(err))
		return false
	}
	if notice != livemap.NoNotice {
		response := &fanfarev1.WatchResponse{Notice: &fanfarev1.WatchResponse_Status{Status: &fanfarev1.Status{Listening: notice == livemap.Resumed}}}
		if notice == livemap.Synced {
			c.synced = true
			response.Notice = &fanfarev1.WatchResponse_Synced{Synced: &fanfarev1.Synced{WatchId: c.id}}
		}
		encoded, _ := proto.Marshal(response) // fails only for invalid UTF-8
		fields = append(fields, encoded)
	}
	if len(fields) > 0 {
		c.setFramesLocked(fields)
	}
	return c.hasPending
}

func (c *watchCall) onSentLocked() bool {
	if c.synced {
		c.log.Advance(backlog.Position{})
	}
	return true
}

func (c *watchCall) startedLocked() bool { return c.synced }

func (c *watchCall) queueHeartbeatLocked() {
	c.setMessageLocked(&fanfarev1.WatchResponse{Notice: &fanfarev1.WatchResponse_Heartbeat{Heartbeat: &fanfarev1.Heartbeat{}}})
}

func (c *watchCall) writeTimeoutErrorLocked() *rpcError {
	e := writeTimeoutError(c.server.cfg.WriteTimeout, backlog.Position{})
	e.message, e.positionKey = fmt.Sprintf("write timeout: client has not read for %s; watch again", c.server.cfg.WriteTimeout), ""
	return e
}

func (c *watchCall) discardLocked()        {}
func (c *watchCall) onPauseChangedLocked() {}

func (c *watchCall) finalStatus(err error) error {
	limitErr := &rpcError{code: codes.ResourceExhausted, reason: fanfarev1.ErrorReason_ERROR_REASON_LIMIT_REACHED, message: err.Error()}
	switch memory, isMemory := errors.AsType[*livemap.MemoryError](err); {
	case c.stream.Context().Err() != nil:
		return toRPCError(c.stream.Context().Err())
	case errors.Is(err, livemap.ErrTooLarge):
		limitErr.limit = limits.WatchSize
	case isMemory:
		limitErr.limit, limitErr.identity, limitErr.retryIn = limits.WatchMemory, memory.Identity, livemap.MemoryRetryDelay
	case errors.Is(err, livemap.ErrNotListening):
		return toRPCError(hub.ErrNotListening)
	default:
		return toReadError(err)
	}
	return limitErr
}

// Field numbers for encodeWatchChange. WatchChange.frame has the number of SubscribeResponse.frames.
const (
	responseChanges   = 1
	changeScope       = 2
	changeStreamEpoch = 3
)

// encodeWatchChange encodes one element of WatchResponse.changes, as EncodeFrame does for a frame.
func encodeWatchChange(head *backlog.Head) []byte {
	size, frameSize := sizeStringField(changeScope, head.Scope), 0
	if !head.Frame.Position.IsZero() {
		frameSize = sizeFrame(head.Frame)
		size += sizeBytesField(responseFrames, frameSize) + protowire.SizeTag(changeStreamEpoch) + protowire.SizeFixed64()
	}
	b := appendTagAndLength(make([]byte, 0, sizeBytesField(responseChanges, size)), responseChanges, size)
	if frameSize == 0 {
		return appendStringField(b, changeScope, head.Scope)
	}
	b = appendStringField(appendFrame(b, head.Frame, frameSize), changeScope, head.Scope)
	return protowire.AppendFixed64(protowire.AppendTag(b, changeStreamEpoch, protowire.Fixed64Type), head.StreamEpoch)
}
