package ingress

import (
	"fmt"
	"sync/atomic"

	"github.com/meshd/meshd/proxy/l7"
)

// limitBody enforces the site's limit on request bodies. A body of unknown length is counted as it is forwarded.
func (r *Request) limitBody() *Refusal {
	switch ex, limit := r.ex, r.Site.MaxBodyBytes; {
	case limit == 0:
	case ex.Request.Length > limit, int64(len(ex.UpgradeBody)) > limit:
		return r.Site.tooLarge()
	case ex.Request.Length < 0 && ex.Body != nil && ex.Upgrade == "": // data after an upgrade isn't a body
		r.limited = &limitedBody{Body: ex.Body, site: r.Site}
		ex.Body = r.limited
	}
	return nil
}

// Oversized returns a refusal if the body exceeded the site's limit while it was being forwarded.
func (r *Request) Oversized() *Refusal {
	if r.limited == nil || !r.limited.exceeded() {
		return nil
	}
	return r.Site.tooLarge()
}

func (s *Site) tooLarge() *Refusal {
	const contentTooLarge, resourceExhausted = 413, 8
	refusal := refuse(BodySize, l7.BadRequest, fmt.Sprintf("the request body is larger than the %d bytes that site %s allows", s.MaxBodyBytes, s.Name))
	refusal.Status, refusal.GRPC = contentTooLarge, resourceExhausted
	return refusal
}

// limitedBody fails once it exceeds the site's limit, so the application sees an aborted request instead of a truncated body.
type limitedBody struct {
	l7.Body
	site *Site
	read atomic.Int64
}

func (b *limitedBody) exceeded() bool { return b.read.Load() > b.site.MaxBodyBytes }

// Next implements l7.Body.
func (b *limitedBody) Next(limit int, w l7.Waker) (part []byte, err error) {
	if !b.exceeded() {
		part, err = b.Body.Next(limit, w)
		b.read.Add(int64(len(part)))
	}
	if b.exceeded() {
		return nil, &b.site.tooLarge().Error
	}
	return part, err
}

// Resume implements l7.Resumable.
func (b *limitedBody) Resume() {
	if src, ok := b.Body.(l7.Resumable); ok {
		src.Resume()
	}
}
