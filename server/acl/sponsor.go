package acl

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/grant"
)

// A Sponsor is the creator of a join token or join rule, with the permissions that it had at the time. A node record may be
// written later, and must not grant the host more than its sponsor had.
type Sponsor struct {
	Name string `json:"name"`
	// Team identifies the team that shared limits are charged to. It is the same for all of a team's API tokens, and empty in older records.
	Team string `json:"team,omitempty"`
	// Services are the services that the sponsor could write, as "NAMESPACE/NAME" policy patterns.
	Services []string `json:"services,omitempty"`
}

// Sponsor returns nil if the caller may write all services.
func (i Identity) Sponsor() *Sponsor {
	if May(i, WriteServices(anything)) {
		return nil
	}
	s := &Sponsor{Name: i.String()}
	for _, r := range i.Rules() {
		if slices.Contains(r.Verbs, string(Write)) && (slices.Contains(r.Kinds, string(Service)) || slices.Contains(r.Kinds, anything)) {
			s.Services = append(s.Services, r.Namespace+"/"+r.Name)
		}
	}
	return s
}

// Lacks returns the first of a node's services that the sponsor could not write, or "". A nil Sponsor lacks none.
func (s *Sponsor) Lacks(patterns []string) string {
	for _, p := range patterns {
		what := WriteServices(p)
		if s != nil && !slices.ContainsFunc(s.Services, func(had string) bool {
			namespace, name, _ := strings.Cut(had, "/")
			return grant.Match(namespace, what.Namespace) && grant.Match(name, what.Name)
		}) {
			return p
		}
	}
	return ""
}

// WriteServices returns the request to write all services that a node's pattern covers.
func WriteServices(pattern string) Request {
	what := Request{Verb: Write, Resource: Service}
	if namespace, name, has := strings.Cut(pattern, "/"); has {
		what.Namespace, what.Name = namespace, name
	} else if pattern != anything {
		what.Namespace, what.Name = catalog.DefaultNamespace, pattern
	}
	return what
}

// NotGranted returns the first of a node's service patterns that allows a service that granted doesn't, or "".
func NotGranted(granted, patterns []string) string {
	for _, p := range patterns {
		service, _ := catalog.ParseName(p) // a name with a wildcard never satisfies MayRun
		if !slices.Contains(granted, "*") && !slices.Contains(granted, p) && !(catalog.Node{Services: granted}).MayRun(service) {
			return p
		}
	}
	return ""
}
