package clientlib

import (
	"context"
	"time"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// Revoke expires the tokens that have been issued so far with the given "sub" claim (1 to 8,192
// bytes of UTF-8), and ends their connections on every server and edge. It returns the time until
// which the revocation holds; a token that is still valid then works again.
//
// Revoke requires the admin permission. It retries transient errors until ctx is done.
func (c *Client) Revoke(ctx context.Context, subject string) (until time.Time, err error) {
	if e := validateStrings("", stringField{"subject", subject}); e != nil {
		return time.Time{}, e
	}
	response, err := callUnary(ctx, c, idempotentCall, c.stub.Revoke, &fanfarev1.RevokeRequest{Subject: subject})
	if err != nil {
		return time.Time{}, err
	}
	return response.GetUntil().AsTime(), nil
}
