package client

import (
	"context"
	"net/http"
	"net/url"
	"strconv"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
)

// Enforcement is the response to GET /v1/intentions/enforcement. It reports whether a deny has stopped the calls that it names.
type Enforcement struct {
	// Done reports whether every host that enforces the intention, and still has valid certificates, has applied the position.
	Done bool `json:"done"`
	// Unconfirmed describes what keeps Done from being true, such as "node vm-a".
	Unconfirmed []string `json:"unconfirmed,omitempty"`
	// Warnings name the hosts that Done doesn't cover; see Rollout.Warnings.
	Warnings []string `json:"warnings,omitempty"`
	// Exceptions lists the intentions that take precedence, and still admit the source or the caller of the same name in another
	// datacenter. It is empty unless the source is a single service, because a wider deny is a baseline for exceptions.
	Exceptions []Exception `json:"exceptions,omitempty"`
}

// An Exception is an intention that admits a caller despite a deny.
type Exception struct {
	// Caller is the admitted service, such as "web" or "dc2:web".
	Caller string `json:"caller"`
	// Source and Destination identify the intention.
	Source      string `json:"source"`
	Destination string `json:"destination"`
}

// WaitEnforcement waits up to wait until the hosts that enforce an intention have applied a position.
func (c *Client) WaitEnforcement(ctx context.Context, key intentions.Key, pos catalog.Position, wait time.Duration) (Enforcement, error) {
	q := url.Values{
		"source": {key.SourceString()}, "destination": {key.DestinationString()},
		"generation": {pos.Generation}, "revision": {strconv.FormatUint(pos.Revision, 10)}, "wait": {wait.String()},
	}

	return doWithin[Enforcement](ctx, c, wait+c.timeout, http.MethodGet, "/v1/intentions/enforcement?"+q.Encode(), nil)
}
