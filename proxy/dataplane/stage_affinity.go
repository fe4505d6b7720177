package dataplane

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
)

const fieldSetCookie = "Set-Cookie"

// affinityStage sets the cookie that brings a client back to the instance that served it.
type affinityStage struct {
	link
	head   l7.ResponseHead
	cookie []byte
}

func (s *affinityStage) forward() l7.Response {
	s.Response = s.pass()
	return s
}

// Head implements l7.Response. A proxy's error leaves the cookie unchanged, because no application has started a new session.
func (s *affinityStage) Head(w l7.Waker) (*l7.ResponseHead, error) {
	head, err := s.Response.Head(w)
	r, to := s.r, s.r.routing.to
	if err != nil || !final(head) || !r.try.headed || r.try.far {
		return head, err
	}
	s.cookie = to.AppendCookie(s.cookie[:0], &r.routing.asked, to.pool.ID(r.balancing.index), r.try.answered, string(r.ex.Request.Scheme) == "https")
	if _, key := to.Keys(); len(s.cookie) == 0 || setsCookie(head.Fields, key.Cookie) {
		return head, nil
	}
	fields := append(s.head.Fields[:0], head.Fields...)
	fields.Add(bytesOf(fieldSetCookie), s.cookie)
	s.head = *head
	s.head.Fields = fields
	return &s.head, nil
}

func setsCookie(fields http1.Fields, name string) bool {
	return slices.ContainsFunc(fields, func(f http1.Field) bool {
		set, _, _ := strings.Cut(view(f.Value), "=")
		return set == name && http1.EqualFold(f.Name, fieldSetCookie)
	})
}

// Close implements l7.Response.
func (s *affinityStage) Close() {
	s.link.Close()
	clear(s.head.Fields)
	s.head = l7.ResponseHead{Fields: s.head.Fields[:0]}
}
