package dataplane

import (
	"bytes"
	"cmp"
	"io"
	"slices"
	"time"

	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/metrics"
	"github.com/meshd/meshd/proxy/sock"
)

const (
	// maxMirrors limits mirrored requests in flight. They don't count toward a service's circuit breaker limits, where a slow mirror
	// would crowd out real requests.
	maxMirrors = 128
	// mirrorTimeout limits a mirrored request, which has no client to cancel it.
	mirrorTimeout = 10 * time.Second
)

// mirrorStage sends a copy of a request elsewhere. The original never waits for it.
type mirrorStage struct{ stageBase }

func (s *mirrorStage) forward() l7.Response {
	r := s.r
	if mirror := r.routing.to.Action.Mirror; mirror != nil && r.ex.Upgrade == "" && mirror.Takes(r.routing.asked.Method, random()) {
		if c := r.clone(); r.ex.Body == nil {
			c.launch()
		} else {
			r.ex.Body = &teeBody{Body: r.ex.Body, to: c}
		}
	}
	return s.pass()
}

// clone returns a request to the mirror that shares no memory with r.
func (r *request) clone() *request {
	from, route, action := &r.ex.Request, r.routing.route, r.routing.to.Action
	head := l7.Head{Method: bytes.Clone(from.Method), Path: bytes.Clone(from.Path), RawQuery: bytes.Clone(from.RawQuery), HasQuery: from.HasQuery}
	head.HasLength = from.HasLength
	head.Fields = cloneFields(from.Fields)
	head.Fields = route.edits[action.ID].mirror.apply(head.Fields[:0], head.Fields)
	c := newRequest(r.plane)
	c.ex, c.version, c.grpc, c.status, c.mirrored = &l7.Exchange{}, r.version, r.grpc, noStatus, true
	c.ex.Begin(&l7.ConnInfo{OpaquePaths: true}, nil, &head, sock.Nanotime())
	_ = c.ex.Normalize(bytes.Clone(from.Authority), nil) // the destination's proxy rejects a request that a rewrite made invalid
	c.ex.Request.Fields.Add(bytesOf(l7.FieldMirror), bytesOf("1"))
	relayClient(&c.ex.Request, c.ex.Mesh.Client)
	c.routing = routeState{route: route, to: route.choices[action.MirrorTo.ID]}
	c.times.own, c.opaque = r.times.own, r.opaque
	return c
}

func cloneFields(fields http1.Fields) http1.Fields {
	out := slices.Clone(fields)
	for i := range out {
		out[i].Name, out[i].Value = bytes.Clone(out[i].Name), bytes.Clone(out[i].Value)
	}
	return out
}

// launch sends a copy, in one attempt.
func (r *request) launch() {
	p := r.plane
	if p.requests.mirrors.Len() >= maxMirrors {
		r.routing.count(p.telemetry.traffic.Mirrored, "dropped")
		return
	}
	p.requests.mirrors.Add(r)
	p.tasks.Go(func() {
		defer p.requests.mirrors.Remove(r)
		r.routing.now = time.Now()
		r.times.end = earlier(r.times.own, r.routing.now.Add(cmp.Or(r.routing.to.Timeouts.Request.Std(), mirrorTimeout)))
		r.response = r.balancing.forward()
		status := r.discard()
		r.response.Close()
		r.routing.count(p.telemetry.traffic.Mirrored, metrics.Class(r.class(status)))
	})
}

// discard reads a response to its end, and returns its status; 0 if it has none.
func (r *request) discard() int {
	head, err := r.Head(nil)
	for err == nil && !final(head) {
		head, err = r.Head(nil)
	}
	for err == nil {
		_, err = r.Next(l7.MaxReplay, nil)
	}
	if !complete(err) {
		return 0
	}
	r.Trailers() // for the status of gRPC
	return head.Status
}

// teeBody collects a body while the original request sends it, and launches the copy at its end.
type teeBody struct {
	l7.Body
	to   *request // nil once it was launched or dropped
	kept storedBody
}

// Next implements l7.Body.
func (t *teeBody) Next(limit int, w l7.Waker) ([]byte, error) {
	part, err := t.Body.Next(limit, w)
	switch c := t.to; {
	case c == nil:
	case len(t.kept.data)+len(part) > l7.MaxReplay:
		c.routing.count(c.plane.telemetry.traffic.Mirrored, "dropped")
		t.to, t.kept.data = nil, nil
	default:
		if t.kept.data = append(t.kept.data, part...); complete(err) {
			t.to, t.kept.trailers = nil, cloneFields(t.Trailers())
			c.ex.Body, c.ex.Request.Length = &t.kept, int64(len(t.kept.data))
			if c.grpc || len(t.kept.trailers) > 0 {
				c.ex.Request.Length = -1
			}
			c.launch()
		}
	}
	return part, err
}

// Resume implements l7.Resumable.
func (t *teeBody) Resume() {
	if src, ok := t.Body.(l7.Resumable); ok {
		src.Resume()
	}
}

// storedBody is a body in memory.
type storedBody struct {
	data     []byte
	trailers http1.Fields
}

// Next implements l7.Body.
func (b *storedBody) Next(limit int, _ l7.Waker) ([]byte, error) {
	part := b.data[:min(len(b.data), limit)]
	if b.data = b.data[len(part):]; len(b.data) > 0 {
		return part, nil
	}
	return part, io.EOF
}

// Trailers implements l7.Body.
func (b *storedBody) Trailers() http1.Fields { return b.trailers }

// Cancel implements l7.Body.
func (*storedBody) Cancel(l7.Reason) {}

// Blocking implements l7.Body.
func (*storedBody) Blocking() bool { return false }
