package sse

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"os"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/subscriptionlog"
	"github.com/fanfare-io/fanfare/clientlib"
)

// requestLog has one entry for each stream of a request. It is nil if nothing is logged.
type requestLog []*subscriptionlog.Entry

func (h *Handler) newRequestLog(r *http.Request, subject string, req *streamRequest) requestLog {
	if h.config.SubscriptionLogger == nil {
		return nil
	}
	log := make(requestLog, len(req.streams))
	for i, stream := range req.streams {
		// Invalid streams are not authorized, so anyone could fill the log with them.
		if backlog.StreamName(stream).Validate() == nil {
			log[i] = h.newLogEntry(r, req, cmp.Or(subject, rejectedSubject(req.refusals[i])), stream)
		}
	}
	return log
}

// newLogEntry returns the entry for one of req's streams. req is nil if no stream is known.
func (h *Handler) newLogEntry(r *http.Request, req *streamRequest, subject string, stream clientlib.Stream) *subscriptionlog.Entry {
	client := subscriptionlog.Client{Subject: subject, Protocol: "sse", Address: r.RemoteAddr, RenewsToken: req != nil && req.heartbeatEvents}
	entry := subscriptionlog.New(h.config.SubscriptionLogger, client, backlog.StreamName(stream))
	if req != nil && req.watch {
		entry.ForWatch()
	}
	return entry
}

// logInterruption logs the reconnect parameter of a request whose credential is genuine, in one line.
func (h *Handler) logInterruption(r *http.Request, req *streamRequest, subject string) {
	if req.interruption == "" {
		return
	}
	var streams []backlog.StreamName
	for _, stream := range req.streams {
		if name := backlog.StreamName(stream); name.Validate() == nil {
			streams = append(streams, name)
		}
	}
	if len(streams) > 0 {
		h.newLogEntry(r, req, subject, clientlib.Stream(streams[0])).Interrupted(req.interruption, streams[1:])
	}
}

// logRejection logs a request that failed authorization. req may be nil. Without a valid credential
// it logs one line and no stream, because a mangled URL can put a signature into a stream's name.
func (h *Handler) logRejection(r *http.Request, req *streamRequest, grant Grant, err error) {
	subject := cmp.Or(rejectedSubject(err), grant.Subject)
	log := requestLog{h.newLogEntry(r, nil, subject, clientlib.Stream{})}
	if req != nil && (subject != "" || isForbidden(err)) {
		h.logInterruption(r, req, subject)
		log = h.newRequestLog(r, subject, req)
	}
	if errors.Is(err, context.Canceled) {
		log.end(subscriptionlog.Disconnected, nil)
	} else {
		log.end(logReason(err))
	}
}

func rejectedSubject(err error) string {
	if rejection, ok := errors.AsType[*Rejection](err); ok {
		return rejection.Subject
	}
	return ""
}

// logReason returns the reason and cause with which an error appears in the log. A nil error means
// that the stream has ended.
func logReason(err error) (reason string, cause error) {
	rejection, rejected := errors.AsType[*Rejection](err)
	switch {
	case err == nil:
		return subscriptionlog.Closed, nil
	case rejected && rejection.Revoked:
		return subscriptionlog.TokenRevoked, rejection
	case rejected:
		return rejection.reason(), cmp.Or[error](rejection.Cause, rejection)
	default:
		return streamErrorBody(err).Reason, err
	}
}

func (l requestLog) stream(i int) *subscriptionlog.Entry {
	if l == nil {
		return nil
	}
	return l[i]
}

// end ends the entries that have not ended yet.
func (l requestLog) end(reason string, err error) {
	for _, entry := range l {
		entry.End(reason, err)
	}
}

// sent records events that were written and flushed.
func (l requestLog) sent(events []outEvent) {
	if l == nil {
		return
	}
	for _, event := range events {
		switch entry := l[event.stream]; event.kind {
		case outGap:
			entry.Gap(backlog.Position(event.after))
		case outFrame:
			entry.Advance(backlog.Position(event.after))
		case outClosed, outSealed:
			entry.End(subscriptionlog.Closed, nil)
		}
	}
}

// logReconnect logs that the client is being told to reconnect.
func (c *conn) logReconnect(reason string) {
	if c.isRevocation(reason) {
		reason = subscriptionlog.TokenRevoked
	}
	c.log.end(reason, nil)
}

// logBroken logs a response that ends without a final event. writeErr may be nil.
func (c *conn) logBroken(writeErr error) {
	switch {
	case c.handler.isClosed():
		c.log.end(reasonDraining, nil)
	case c.expired():
		c.logReconnect(c.expiryReason())
	case errors.Is(writeErr, os.ErrDeadlineExceeded):
		c.log.end(reasonSlowSubscriber, nil)
	default:
		c.log.end(subscriptionlog.Disconnected, nil)
	}
}
