package dataplane

import (
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
)

const fieldSetCookie = "Set-Cookie"

// affinityStage sets the cookie that brings a client back to the instance that served it.
type affinityStage struct {
	stageBase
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
	_, key := to.Keys()
	instance := to.pool.ID(r.balancing.index)
	if set, ok := lastSetCookie(head.Fields, key.Cookie); ok {
		// A companion is ignored without its session. Deleting it too would make curl 7.88 keep the session cookie in its jar.
		if deletesCookie(set, r.try.answered) {
			return head, nil
		}
		s.cookie = to.AppendCompanion(s.cookie[:0], &r.routing.asked, instance, r.try.answered, set)
	} else {
		s.cookie = to.AppendCookie(s.cookie[:0], &r.routing.asked, instance, r.try.answered, string(r.ex.Request.Scheme) == "https")
	}
	if len(s.cookie) == 0 {
		return head, nil
	}
	fields := append(s.head.Fields[:0], head.Fields...)
	fields.Add(bytesOf(fieldSetCookie), s.cookie)
	s.head = *head
	s.head.Fields = fields
	return &s.head, nil
}

// lastSetCookie returns the value and attributes that a response gives a cookie. A login may delete the old session first.
func lastSetCookie(fields http1.Fields, name string) (string, bool) {
	for _, f := range slices.Backward(fields) {
		if cookie, set, _ := strings.Cut(view(f.Value), "="); cookie == name && http1.EqualFold(f.Name, fieldSetCookie) {
			return set, true
		}
	}
	return "", false
}

// deletesCookie reports whether a cookie's attributes make it expire immediately.
func deletesCookie(set string, now time.Time) (expired bool) {
	_, attributes, _ := strings.Cut(set, ";")
	for attribute := range strings.SplitSeq(attributes, ";") {
		switch name, value, _ := strings.Cut(strings.TrimSpace(attribute), "="); {
		case strings.EqualFold(name, "Max-Age"): // it overrides Expires
			return value == "0" || strings.HasPrefix(value, "-")
		case strings.EqualFold(name, "Expires"):
			at, err := time.Parse(time.RFC1123, strings.ReplaceAll(value, "-", " "))
			expired = err == nil && at.Before(now)
		}
	}
	return expired
}

// Close implements l7.Response.
func (s *affinityStage) Close() {
	s.stageBase.Close()
	clear(s.head.Fields)
	s.head = l7.ResponseHead{Fields: s.head.Fields[:0]}
}
