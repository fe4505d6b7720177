package dataplane

import (
	"net/netip"

	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/ingress"
	"github.com/meshd/meshd/proxy/l7"
)

// unknownClient is the value of l7.FieldClient for a reverse proxy's request. A destination never takes a loopback address for the
// client's, so an application can mark a request as public, but can't choose its address.
const unknownClient = "::1"

// isPublicSource reports whether a connection to an upstream port comes from the address with which a reverse proxy marks a
// visitor's TCP session, which has no headers.
func isPublicSource(source netip.Addr) bool { return source == netip.AddrFrom4([4]byte{127, 0, 0, 8}) }

// publicResponse wraps a request that a reverse proxy has marked with l7.FieldClient, and is reused with it. Like a gateway, it hides
// the details of the errors that other proxies return.
type publicResponse struct {
	*request
	edge ingress.Request
}

// passPublic sends a marked request to its destination as if it came from an ingress gateway.
func (r *request) passPublic() l7.Response {
	if r.public == nil {
		r.public = &publicResponse{request: r}
	}

	r.public.edge.BeginRelayed(r.ex)
	relayClient(&r.ex.Request, bytesOf(unknownClient))
	r.ex.Mesh.Count-- // it doesn't count as stripped
	r.response = r.outbound.pass()

	return r.public
}

// Head implements l7.Response.
func (p *publicResponse) Head(w l7.Waker) (*l7.ResponseHead, error) {
	head, err := p.request.Head(w)
	if err != nil || !final(head) {
		return head, err
	}

	return p.edge.Head(head), nil
}

// Next implements l7.Body.
func (p *publicResponse) Next(limit int, w l7.Waker) ([]byte, error) {
	return p.edge.Next(p.request, limit, w)
}

// Trailers implements l7.Body.
func (p *publicResponse) Trailers() http1.Fields { return p.edge.Trailers(p.request) }
