package dataplane

import (
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
)

// An instrumented application propagates the W3C baggage header from a request to the calls it makes for it. The proxy adds a member with
// a random ID that links those calls to the request. Everything else stays in the proxy, so an application can't forge it.
const (
	fieldBaggage = "baggage"
	memberID     = "mesh-id="
)

func isBaggage(name []byte) bool { return http1.EqualFold(name, fieldBaggage) }

// inheritedContext is the deadline, route override and retry state that outbound calls inherit from the inbound request that caused them.
type inheritedContext struct {
	id       uint64 // 0: nothing
	deadline time.Time
	override string
	retries  bool // a caller above may retry
}

// parent is an inbound request that a local application is handling.
type parent struct {
	inheritedContext
	service *spiffe.ID
	retried bool // one of its calls failed despite retries
	next    *parent
}

// parents indexes parent requests by ID. It is a table of linked lists, because insertion and removal must not allocate.
type parents [128]parentList

type parentList struct {
	mu    sync.Mutex
	first *parent
	// abandoned holds the latest requests that had a deadline and ended without a response. The application may not have noticed.
	abandoned [8]*parent
}

// lock returns the list of an id, locked.
func (p *parents) lock(id uint64) *parentList {
	l := &p[id%uint64(len(p))]
	l.mu.Lock()
	return l
}

func (l *parentList) find(id uint64) *parent {
	for p := l.first; p != nil; p = p.next {
		if p.id == id {
			return p
		}
	}
	for _, p := range l.abandoned {
		if p != nil && p.id == id && time.Since(p.deadline) < time.Minute {
			return p
		}
	}
	return nil
}

// baggageStage registers an inbound request as a parent, if there is anything to inherit or report. It runs only for applications
// that have upstreams.
type baggageStage struct {
	stageBase
	parent   parent
	answered bool
}

func (s *baggageStage) forward() l7.Response {
	r, in := s.r, s.r.in
	h := inheritedContext{retries: r.ex.Mesh.Retry}
	if in.traffic.Follow {
		h.deadline = r.ex.Deadline
		if from := &r.conn.source; r.ex.Mesh.Route != nil && from.TrustDomain == in.Service.TrustDomain && in.traffic.OverrideFrom.Has(flow.Service(*from)) {
			h.override = string(r.ex.Mesh.Route)
		}
	}
	if !h.retries && h.deadline.IsZero() && h.override == "" || r.ex.Request.Signs(isBaggage) {
		return s.pass()
	}
	h.id = max(random(), 1)
	r.addID(h.id)
	l := r.plane.requests.parents.lock(h.id)
	s.parent, s.answered = parent{inheritedContext: h, service: &in.Service, next: l.first}, false
	l.first = &s.parent
	l.mu.Unlock()
	s.Response = s.pass()
	return s
}

// Head implements l7.Response.
func (s *baggageStage) Head(w l7.Waker) (*l7.ResponseHead, error) {
	head, err := s.Response.Head(w)
	if err != nil || !final(head) {
		return head, err
	}
	p := &s.parent
	defer s.r.plane.requests.parents.lock(p.id).mu.Unlock()
	if s.answered = true; !p.deadline.IsZero() {
		p.deadline = s.r.times.end
	}
	if p.retried && p.retries {
		head.Fields.Add(bytesOf(l7.FieldRetried), bytesOf("1"))
	}
	return head, nil
}

// Close implements l7.Response.
func (s *baggageStage) Close() {
	s.stageBase.Close()
	p := &s.parent
	l := s.r.plane.requests.parents.lock(p.id)
	defer l.mu.Unlock()
	at := &l.first
	for *at != p {
		at = &(*at).next
	}
	*at = p.next
	if !s.answered && !p.deadline.IsZero() {
		copy(l.abandoned[1:], l.abandoned[:])
		l.abandoned[0] = &parent{inheritedContext: p.inheritedContext, service: new(*p.service)}
	}
	*p = parent{}
}

// inherit finds the parent of a call. It has to be a request to the calling service.
func (r *request) inherit() {
	if id := r.takeID(); id != 0 {
		l := r.plane.requests.parents.lock(id)
		defer l.mu.Unlock()
		if p := l.find(id); p != nil && *p.service == r.routing.route.source {
			r.parent = p.inheritedContext
		}
	}
}

// markParent tells callers further up the chain that this failure has already been retried.
func (r *request) markParent() {
	l := r.plane.requests.parents.lock(r.parent.id)
	defer l.mu.Unlock()
	if p := l.find(r.parent.id); p != nil {
		p.retried = true
	}
}

// addID prepends the member to the first baggage line: libraries read only that line, and drop its last members if it is too long.
func (r *request) addID(id uint64) {
	fields, from := r.ex.Request.Fields, len(r.scratch)
	r.scratch = strconv.AppendUint(append(r.scratch, memberID...), id, 16)
	for i := range fields {
		if f := &fields[i]; http1.EqualFold(f.Name, fieldBaggage) {
			if len(f.Value) > 0 {
				r.scratch = append(append(r.scratch, ','), f.Value...)
			}
			f.Value = r.scratch[from:]
			return
		}
	}
	r.ex.Request.Fields.Add(bytesOf(fieldBaggage), r.scratch[from:])
}

// takeID removes the member from the request unless the header is signed, and returns its number; 0 if there is none.
func (r *request) takeID() (id uint64) {
	fields := &r.ex.Request.Fields
	var checked, signed bool
	for i := len(*fields) - 1; i >= 0; i-- {
		f := &(*fields)[i]
		if len(f.Name) != len(fieldBaggage) || !http1.EqualFold(f.Name, fieldBaggage) || !strings.Contains(view(f.Value), memberID) {
			continue
		}
		from := len(r.scratch)
		r.scratch, id = cutID(r.scratch, view(f.Value), id)
		if !checked {
			checked, signed = true, r.ex.Request.Signs(isBaggage)
		}
		if signed {
			continue
		}
		if f.Value = r.scratch[from:]; len(f.Value) == 0 {
			*fields = slices.Delete(*fields, i, i+1)
		}
	}
	return id
}

// cutID appends the other members of a baggage line to dst. It returns the line's mesh ID, or id if there is none.
func cutID(dst []byte, line string, id uint64) ([]byte, uint64) {
	from := len(dst)
	for member := range strings.SplitSeq(line, ",") {
		member = strings.Trim(member, " \t")
		if value, ours := strings.CutPrefix(member, memberID); ours {
			value, _, _ = strings.Cut(value, ";")
			id, _ = strconv.ParseUint(value, 16, 64) // an invalid number matches no parent
		} else if member != "" {
			if len(dst) > from {
				dst = append(dst, ',')
			}
			dst = append(dst, member...)
		}
	}
	return dst, id
}
