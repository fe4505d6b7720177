package api

import (
	"cmp"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/regex"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/state"
)

const (
	maxMatches = 12
	maxSearch  = 128
)

func (a *API) search(c *call) (any, error) {
	pattern, err := searchPattern(c.URL.Query().Get("q"))
	if err != nil {
		return nil, err
	}
	s, err := a.fresh(c)
	if err != nil {
		return nil, err
	}
	var byName, byInstance []client.Match
	instances := newInstanceMatcher(pattern)
	for name := range state.Services.All(s) {
		if err := c.Context().Err(); err != nil { // the user has kept typing
			return nil, err
		}
		what := acl.Request{Namespace: name.Namespace, Name: name.Name}
		switch {
		case !c.may(acl.Read, acl.Service, what):
		case pattern.MatchString(name.Short()) || pattern.FindString(name.String()) == name.String():
			byName = append(byName, client.Match{Service: name.String(), Field: "name", Text: name.Short()})
		case c.may(acl.Read, acl.Instance, what):
			for _, rec := range s.InstancesOf(name) {
				if field, text := instances.match(&rec.Value); field != "" {
					byInstance = append(byInstance, client.Match{Service: name.String(), Field: field, Text: text})
					break
				}
			}
		}
	}
	// The shortest name is the closest match.
	slices.SortStableFunc(byName, func(a, b client.Match) int { return cmp.Compare(len(a.Text), len(b.Text)) })
	all := slices.Concat(byName, byInstance)
	return client.Matches{Matches: append([]client.Match{}, all[:min(len(all), maxMatches)]...), Total: len(all)}, nil
}

func searchPattern(q string) (*regexp.Regexp, error) {
	if q == "" || len(q) > maxSearch {
		return nil, apierr.BadField("q", "must be between 1 and %d bytes long", maxSearch)
	}
	expression, ok := strings.CutPrefix(q, "~")
	if !ok {
		expression = regexp.QuoteMeta(q)
	}
	expression = "(?i)" + expression
	if _, _, err := regex.Check([]regex.Field{{Text: expression}}); err != nil {
		return nil, apierr.BadField("q", "%v", err)
	}
	parsed, err := regex.ParseTransient(expression)
	if err != nil {
		return nil, apierr.BadField("q", "%q is not a valid RE2 regular expression", q[1:])
	}
	return parsed.Anywhere()
}

// An instanceMatcher searches instances for one request. Instances share most of their fields, so it matches each distinct value once.
// Its functions return the text that matches, or "".
type instanceMatcher struct {
	pattern *regexp.Regexp
	text    func(string) string
	address func(meshPort) string
	meta    func([2]string) string // a key and its value
}

// meshPort is an application's port on the host with a mesh address.
type meshPort struct {
	meshAddress string
	port        uint16
}

func newInstanceMatcher(pattern *regexp.Regexp) *instanceMatcher {
	m := &instanceMatcher{pattern: pattern}
	m.text = memoized(m.ifMatches)
	m.meta = memoized(func(pair [2]string) string { return m.ifMatches(pair[0] + "=" + pair[1]) })
	m.address = memoized(func(p meshPort) string {
		host, _, err := net.SplitHostPort(p.meshAddress)
		if err != nil {
			return ""
		}
		return m.ifMatches(net.JoinHostPort(host, strconv.Itoa(int(p.port))))
	})

	return m
}

func (m *instanceMatcher) ifMatches(text string) string {
	if m.pattern.MatchString(text) {
		return text
	}
	return ""
}

// match returns the first field that matches, or "" if none does.
func (m *instanceMatcher) match(i *catalog.Instance) (field, text string) {
	if text := m.text(i.Node); text != "" {
		return "node", text
	}
	if text := m.ifMatches(i.ID); text != "" { // IDs rarely repeat
		return "id", text
	}
	if text := m.text(i.Zone); text != "" {
		return "zone", text
	}
	if text := cmp.Or(m.text(i.MeshAddress), m.text(i.External)); text != "" {
		return "address", text
	}

	for _, p := range i.Ports {
		if text := m.address(meshPort{i.MeshAddress, p.Port}); text != "" {
			return "address", text
		}
	}
	for _, tag := range i.Tags {
		if text := m.text(tag); text != "" {
			return "tag", text
		}
	}

	var firstKey string
	for key, value := range i.Meta {
		if pair := m.meta([2]string{key, value}); pair != "" && (field == "" || key < firstKey) {
			field, text, firstKey = "meta", pair, key
		}
	}

	return field, text
}
