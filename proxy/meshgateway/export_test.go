package meshgateway

import (
	"context"

	"github.com/meshd/meshd/proxy"
)

// MinSpare is the number of idle links in each direction when there is no demand.
const MinSpare = minSpare

// UseLink waits for a link and uses it up, as a call would, but without the cost of the caller's handshakes.
func UseLink(ctx context.Context, g *Gateway, via proxy.Peer) {
	l, _ := g.open(ctx, g.peer(via.Gateway, via.TrustDomain), message{Target: Target{TrustDomain: via.TrustDomain}})
	if l != nil {
		close(l.returned)
	}
}

// Waiting returns the number of calls that are waiting for a link.
func Waiting(g *Gateway, via proxy.Peer) int {
	return int(g.peer(via.Gateway, via.TrustDomain).waiting.Load())
}
