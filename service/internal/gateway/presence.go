package gateway

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/url"
	"strconv"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/logsample"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/gateway/transcode"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/internal/presence"
)

const (
	presencePath = "/v1/presence"
	// maxSnapshotReads keeps browsers from using up an edge's quota of calls, which the edge needs
	// to renew its lease.
	maxSnapshotReads = 16
	snapshotTimeout  = 10 * time.Second
)

var errSnapshotWithheld = errors.New("the credential may have been revoked during the read")

// joiner implements [sse.Presence] for one request.
type joiner struct {
	gateway *Gateway
	request *http.Request
	caller  limits.Caller
	// identity is nil without token authentication, and for a signed URL, whose signature covers
	// the joins and the member's name.
	identity *auth.Identity
	// joined is true once one of the request's joins has succeeded.
	joined bool
}

func (j *joiner) Authorize(join sse.Join) error {
	_, err := resolveJoin(j.identity, join)
	return err
}

// resolveJoin validates and authorizes a join, and returns its member.
func resolveJoin(identity *auth.Identity, join sse.Join) (backlog.Member, error) {
	stream := backlog.StreamName(join.Stream)
	member, err := presence.Resolve(identity, stream, backlog.Member{Name: join.Member, Info: join.Info})
	if invalid, ok := errors.AsType[*backlog.LimitError](err); ok {
		if invalid.Field == "info" {
			invalid.Field = "join"
		}
		return member, &clientlib.Error{Reason: clientlib.ReasonInvalidField, Field: invalid.Field, Message: invalid.Error()}
	}
	if source := presence.Source(stream); identity != nil && !identity.Allows(auth.Presence, source.Channel, source.Scope) {
		return member, &sse.Rejection{Status: http.StatusForbidden, Message: fmt.Sprintf("permission denied: token lacks \"presence\" on %s", clientlib.Stream(source)), Subject: identity.Subject}
	}
	return member, nil
}

func (j *joiner) Join(join sse.Join, wake func()) (sse.Membership, error) {
	member, err := resolveJoin(j.identity, join)
	if err != nil {
		return nil, err
	}
	config := &j.gateway.config
	holder := j.gateway.presence
	stream := backlog.StreamName(join.Stream)
	account := config.Quotas.Account(j.caller)
	var m *presence.Membership
	if j.joined {
		m = holder.JoinMore(stream, member, account)
	} else if m, err = holder.Join(stream, member, account); err != nil {
		transcode.RecordLimit(config.Rejections, j.request, j.caller, err)
		return nil, &clientlib.Error{Reason: clientlib.ReasonLimitReached, Message: err.Error()}
	}
	j.joined = true
	m.SetWake(wake)
	return membership{m}, nil
}

// addJoins authorizes the request's joins and adds them to u, which is about to be signed.
func (r *signRequest) addJoins(u *url.URL, identity *auth.Identity) error {
	query := u.Query()
	for i, stream := range r.streams() {
		if info := r.Streams[i].Join; info != nil {
			member, err := resolveJoin(identity, sse.Join{Stream: stream, Info: *info})
			if err != nil {
				return err
			}
			query.Set("member", member.Name)
			query.Set("join."+strconv.Itoa(i), member.Info)
		}
	}
	u.RawQuery = query.Encode()
	return nil
}

// membership converts the errors of a presence.Membership for the SSE handler.
type membership struct{ *presence.Membership }

func (m membership) Status() (confirmed bool, err error) {
	if confirmed, err = m.Membership.Status(); errors.Is(err, presence.ErrStreamFull) {
		err = &clientlib.Error{Reason: clientlib.ReasonLimitReached, Message: err.Error()}
	} else if errors.Is(err, presence.ErrJoinRejected) {
		err = &clientlib.Error{Reason: clientlib.ReasonInvalidField, Field: "join", Message: err.Error()}
	}
	return confirmed, err
}

// snapshotHandler serves GET /v1/presence with the credentials of an event stream: on an edge,
// and for requests with a cookie or a signature. The response is the same as the transcoder's.
type snapshotHandler struct {
	routes  *router
	store   backlog.PresenceStore
	reads   *semaphore.Weighted
	logger  *slog.Logger
	sampler logsample.Sampler
}

func (h *snapshotHandler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	_, noCookie := r.Cookie(h.routes.access.cookieName)
	hasCookie := noCookie == nil && h.routes.access.allowsCookie(r)
	if h.routes.transcoder != nil && !hasCookie && !r.URL.Query().Has("signature") {
		h.routes.transcoder.ServeHTTP(w, r)
		return
	}
	requireMethod(http.MethodGet, h.serveGet).ServeHTTP(w, r)
}

func (h *snapshotHandler) serveGet(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Cache-Control", "no-store")
	// Source makes the query of a URL that was signed for the stream of changes work here too.
	query := r.URL.Query()
	stream := presence.Source(backlog.StreamName{Channel: query.Get("channel"), Scope: query.Get("scope")})
	if invalid, ok := errors.AsType[*backlog.LimitError](stream.ValidateUnreserved()); ok {
		transcode.RejectField(w, invalid.Field, invalid.Error())
		return
	}
	grant, caller, _, err := h.routes.access.authorize(r, []clientlib.Stream{clientlib.Stream(stream.Presence())})
	if err != nil {
		h.routes.events.Reject(w, r, err)
		return
	}
	account, err := h.routes.quotas.Acquire(caller, limits.QuotaCalls)
	if err != nil {
		transcode.RejectLimit(w, transcode.RecordLimit(h.routes.rejections, r, caller, err), err)
		return
	}
	defer account.Release(limits.QuotaCalls)
	if err := h.writeSnapshot(r.Context(), w, stream, grant, account); err != nil && r.Context().Err() == nil {
		h.sampler.Log(r.Context(), h.logger, slog.LevelWarn, "cannot read presence", "error", err)
		w.Header().Set("Retry-After", "1")
		transcode.Reject(w, http.StatusServiceUnavailable, "presence is temporarily unavailable; retry later")
	}
}

// writeSnapshot writes nothing if it returns an error.
func (h *snapshotHandler) writeSnapshot(ctx context.Context, w http.ResponseWriter, stream backlog.StreamName, grant sse.Grant, account *limits.Account) error {
	ctx, cancel := context.WithTimeout(ctx, snapshotTimeout)
	defer cancel()
	// The read lasts until the response is written, which bounds the memory that one identity
	// can hold by not reading.
	done, err := account.BeginRead(ctx)
	if err != nil {
		return err
	}
	defer done()
	if err := h.reads.Acquire(ctx, 1); err != nil {
		return err
	}
	members, position, err := h.store.Presence(ctx, stream)
	h.reads.Release(1)
	if err != nil {
		return err
	}
	if !mayDeliver(grant) {
		return errSnapshotWithheld // the client's retry learns why
	}
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(struct { // fails only if the client disconnected
		Members  []backlog.Member `json:"members"`
		Position string           `json:"position"`
	}{append([]backlog.Member{}, members...), position.String()})
	return nil
}
