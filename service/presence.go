package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/internal/presence"
)

// Presence returns the holder of the server's members, which the HTTP gateway shares.
func (s *Server) Presence() *presence.Holder { return s.presence }

// joinFields maps the fields in the errors of presence.Resolve to those of SubscribeRequest.
var joinFields = map[string]string{"join": "join", "member": "join.name", "info": "join.info"}

// parseJoin validates and authorizes SubscribeRequest.join. It returns nil if that field is not
// set. caller is nil if authentication is disabled.
func parseJoin(caller *auth.Identity, stream backlog.StreamName, join *fanfarev1.Member) (*backlog.Member, error) {
	if join == nil {
		return nil, nil
	}
	if err := checkUTF8(textField{"join.name", join.GetName()}, textField{"join.info", join.GetInfo()}); err != nil {
		return nil, err
	}
	joining, err := presence.Resolve(caller, stream, backlog.Member{Name: join.GetName(), Info: join.GetInfo()})
	if invalid, ok := errors.AsType[*backlog.LimitError](err); ok {
		return nil, &backlog.LimitError{Field: joinFields[invalid.Field], Message: invalid.Message}
	}
	return &joining, authorize(cmp.Or(caller, trustedIdentity), auth.Presence, presence.Source(stream))
}

// join starts the membership for a result of parseJoin, which may be nil.
func (s *Server) join(stream backlog.StreamName, joining *backlog.Member, account *limits.Account) (*presence.Membership, error) {
	if joining == nil {
		return nil, nil
	}
	return s.presence.Join(stream, *joining, account)
}

// GetPresence implements FanfareService.
func (s *Server) GetPresence(ctx context.Context, req *fanfarev1.GetPresenceRequest) (*fanfarev1.GetPresenceResponse, error) {
	stream, err := parseStreamName(req.GetChannel(), req.GetScope())
	if err = cmp.Or(err, stream.ValidateUnreserved()); err != nil {
		return nil, toRPCError(err)
	}
	// Reading the members needs the same permission as reading their changes.
	if err := s.authorize(ctx, auth.Subscribe, stream.Presence()); err != nil {
		return nil, err
	}
	members, position, err := s.store.Presence(ctx, stream)
	if err != nil {
		return nil, toReadError(err)
	}
	response := &fanfarev1.GetPresenceResponse{Position: positionProto(position)}
	for _, m := range members {
		response.Members = append(response.Members, &fanfarev1.Member{Name: m.Name, Info: m.Info})
	}
	return response, nil
}

// ReportPresence implements FanfareService. The interceptor checks the edge permission, and the
// store checks the limits.
func (s *Server) ReportPresence(ctx context.Context, req *fanfarev1.ReportPresenceRequest) (*fanfarev1.ReportPresenceResponse, error) {
	batch := backlog.PresenceBatch{Holder: req.GetHolder(), Sequence: req.GetSequence()}
	for i, c := range req.GetChanges() {
		stream, err := parseStreamName(c.GetChannel(), c.GetScope())
		m := backlog.Member{Name: c.GetMember().GetName(), Info: c.GetMember().GetInfo()}
		if err = cmp.Or(err, checkUTF8(textField{"member.name", m.Name}, textField{"member.info", m.Info})); err != nil {
			return nil, toRPCError(prefixField(fmt.Sprintf("changes[%d]", i), err))
		}
		batch.Changes = append(batch.Changes, backlog.PresenceChange{Stream: stream, Member: m, Left: c.GetLeft()})
	}
	rejected, err := s.store.ReportPresence(ctx, batch)
	if errors.Is(err, backlog.ErrRejected) { // INVALID_ARGUMENT tells the edge not to repeat the batch
		invalid := toRPCError(&backlog.LimitError{Field: "changes", Message: "has an entry that the database rejected"})
		invalid.cause = err
		return nil, invalid
	}
	if err != nil {
		return nil, toRPCError(err).withMessageIfReason(fanfarev1.ErrorReason_ERROR_REASON_OUTCOME_UNKNOWN, "outcome unknown; repeat the request")
	}
	response := &fanfarev1.ReportPresenceResponse{}
	for _, i := range rejected {
		response.Rejected = append(response.Rejected, uint32(i))
	}
	return response, nil
}
