package dataplane

import (
	"cmp"
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
)

// edit is a compiled traffic.HeaderChange. A nil edit changes nothing.
type edit struct {
	remove [][]byte
	add    http1.Fields
}

// edits holds the header changes of one rule.
type edits struct{ request, response, mirror *edit }

func compileEdits(rule *traffic.Rule) edits {
	e := edits{request: compileEdit(rule.RequestHeaders), response: compileEdit(rule.ResponseHeaders)}
	if rule.Mirror != nil {
		e.mirror = compileEdit(rule.Mirror.RequestHeaders)
	}
	return e
}

func compileEdit(change *traffic.HeaderChange) *edit {
	if change == nil {
		return nil
	}
	e := &edit{}
	for _, name := range slices.AppendSeq(slices.Clone(change.Remove), maps.Keys(change.Set)) {
		e.remove = append(e.remove, []byte(name))
	}
	for _, values := range []map[string]string{change.Set, change.Add} {
		for _, name := range slices.Sorted(maps.Keys(values)) {
			e.add.Add([]byte(name), []byte(values[name]))
		}
	}
	return e
}

// apply appends the edited fields to dst, which may be fields[:0]. It also drops fields that an application could confuse with a removed one.
func (e *edit) apply(dst, fields http1.Fields) http1.Fields {
	if e == nil {
		return fields
	}
	for i := range fields {
		if !slices.ContainsFunc(e.remove, func(name []byte) bool { return l7.SameVariable(fields[i].Name, name) }) {
			dst = append(dst, fields[i])
		}
	}
	return append(dst, e.add...)
}

// Edit implements l7.Exchange.ErrorEditor. Browsers, for example, hide an error response that lacks the rule's CORS headers.
func (e *edit) Edit(fields http1.Fields) http1.Fields { return e.apply(nil, fields) }

// filterStage applies a rule's redirect, rewrite and header changes.
type filterStage struct {
	stageBase
	edit *edit
	head l7.ResponseHead
}

func (s *filterStage) forward() (response l7.Response) {
	r := s.r
	head, action := &r.ex.Request, r.routing.to.Action
	edits := &r.routing.route.edits[action.ID]
	switch {
	case action.Redirect != nil:
		response = s.redirect(action)
	case action.Rewrite != nil && !s.rewrite(action):
		response = r.fail(unsafeRewrite())
	default:
		head.Fields = edits.request.apply(head.Fields[:0], head.Fields)
		response = s.pass()
	}
	if edits.response == nil {
		return response
	}
	s.Response, s.edit, r.ex.ErrorEditor = response, edits.response, edits.response
	return s
}

func unsafeRewrite() *l7.Error {
	return &l7.Error{Reason: l7.BadRequest, Detail: "the rule's capture groups would produce an ambiguous path"}
}

// rewrite returns false if the request must be rejected with unsafeRewrite.
func (s *filterStage) rewrite(action *traffic.Action) bool {
	r := s.r
	head, from := &r.ex.Request, len(r.scratch)
	r.scratch = action.AppendPath(r.scratch, action.Rewrite, view(head.Path), head.RoutePath())
	if len(r.scratch) == from {
		return false
	}
	head.Path = r.scratch[from:]
	if host := action.Rewrite.Host; host != "" {
		head.Authority = bytesOf(host)
	}
	return true
}

func (s *filterStage) redirect(action *traffic.Action) l7.Response {
	r, to := s.r, action.Redirect
	head, from := &r.ex.Request, len(r.scratch)
	// Always include a host. Otherwise a path that starts with two slashes would be parsed as one.
	b := append(append(r.scratch, cmp.Or(to.Scheme, view(head.Scheme))...), "://"...)
	b = append(b, to.Authority(view(head.Scheme), view(head.Authority))...)
	pathStart := len(b)
	if b = action.AppendPath(b, &to.Rewrite, view(head.Path), head.RoutePath()); len(b) == pathStart {
		return r.fail(unsafeRewrite())
	}
	if head.HasQuery {
		b = append(append(b, '?'), head.RawQuery...)
	}
	r.scratch = b
	r.local.head = l7.ResponseHead{Status: to.Code(), Fields: r.local.head.Fields[:0], NoBody: true}
	r.local.head.Fields.Add(bytesOf("Location"), b[from:])
	return &r.local
}

// Head implements l7.Response.
func (s *filterStage) Head(w l7.Waker) (*l7.ResponseHead, error) {
	head, err := s.Response.Head(w)
	if err != nil || !final(head) {
		return head, err
	}
	fields := s.edit.apply(s.head.Fields[:0], head.Fields) // the upstream's list has no room that would be kept
	s.head = *head
	s.head.Fields = fields
	return &s.head, nil
}

// Close implements l7.Response.
func (s *filterStage) Close() {
	s.stageBase.Close()
	clear(s.head.Fields)
	s.head = l7.ResponseHead{Fields: s.head.Fields[:0]}
}
