package servicetest

import (
	"context"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// RevokedReader is the history of a subscriber whose subject was revoked.
type RevokedReader struct {
	Subject string
	// Revoked is a time after the revocation's commit.
	Revoked Tick
	// CommittedWith is the frame of the revocation's transaction.
	CommittedWith Content
	Received      []Content
	// Ended is true if the revocation ended the subscription, and false if a fault did.
	Ended bool
}

func checkPrivate(run Run) []string {
	firstAttempts := map[Content]Publish{}
	for _, p := range slices.Backward(run.Publishes) {
		firstAttempts[p.Content] = p
	}
	var v violations
	for _, r := range run.RevokedReaders {
		for _, content := range r.Received {
			switch p := firstAttempts[content]; {
			case content == r.CommittedWith:
				v.add("%s received the frame on %s that committed with its revocation", r.Subject, p.Stream)
			case p.Started > r.Revoked:
				v.add("%s, revoked at tick %d, received the frame that %s published on %s at tick %d", r.Subject, r.Revoked, p.Publisher, p.Stream, p.Started)
			}
		}
	}
	return v
}

// RevokeReader subscribes a new user to the stream of f, publishes f and revokes the user in one
// transaction, and records the frames that the user gets. It reads as an edge does, until the server
// reports the revocation, so the server needs no keys.
func (p *Publisher) RevokeReader(ctx context.Context, conn *pgx.Conn, f *fanfarev1.FrameInput) error {
	ctx, cancel := context.WithTimeout(ctx, p.Timeout)
	defer cancel()
	call, err := p.Client().Subscribe(ctx, &fanfarev1.SubscribeRequest{
		Channel: f.GetChannel(), Scope: f.GetScope(), Start: &fanfarev1.SubscribeRequest_Live{Live: true}, ReportRevocations: true,
	})
	if err == nil {
		_, err = call.Recv() // Subscribed, with the first report
	}
	if err != nil {
		return err
	}
	reader := RevokedReader{Subject: fmt.Sprint("user ", p.Recorder.nextTick()), CommittedWith: ContentOf(f)}
	revoker := *p
	revoker.revokes = reader.Subject
	if revoker.PublishInTransaction(ctx, conn, []*fanfarev1.FrameInput{f}, 0, true) != nil {
		return nil //nolint:nilerr // the publish is recorded, and there may be no revocation to wait for
	}
	reader.Revoked = p.Recorder.nextTick()
	err = reader.read(call)
	p.Recorder.mu.Lock()
	defer p.Recorder.mu.Unlock()
	p.Recorder.revokedReaders = append(p.Recorder.revokedReaders, reader)
	return err
}

func (r *RevokedReader) read(call fanfarev1.FanfareService_SubscribeClient) error {
	for {
		response, err := call.Recv()
		if err != nil {
			return err
		}
		report := response.GetRevocations()
		r.Ended = report.GetIncomplete() || slices.ContainsFunc(report.GetListed(), func(listed *fanfarev1.Revocation) bool { return listed.GetSubject() == r.Subject })
		if r.Ended {
			return nil
		}
		for _, frame := range response.GetFrames() {
			r.Received = append(r.Received, ContentOfReceived(frame))
		}
	}
}
