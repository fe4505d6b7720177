package sites_test

import (
	"cmp"
	"slices"
	"strings"
)

// This file is the reference model. It states the manual's rules, and shares no code with the product.

// A site is one of the two meshes, and its name as a peer. The caller is always in site a.
type site string

const (
	siteA site = "a"
	siteB site = "b"
)

func (s site) other() site {
	if s == siteA {
		return siteB
	}

	return siteA
}

// A path is the way in which a call finds its instances.
type path string

const (
	local    path = "local"    // an upstream for a local service
	upstream path = "upstream" // an upstream for b:SERVICE
	failover path = "failover" // peer_failover, with all local instances drained
	route    path = "route"    // a route to b:SERVICE
)

func (p path) destination() site {
	if p == local {
		return siteA
	}

	return siteB
}

// A scope says which calls a setting applies to.
type scope int

const (
	// served settings apply to every call that reaches an instance in the site that has the setting.
	served scope = iota + 1
	// called settings apply to the calls that the site makes to its own name for the service, wherever they go.
	called
	// withinSite settings apply to the calls that stay in the site.
	withinSite
)

// A placement is the site in which a setting is written, and the path of the call.
type placement struct {
	site site
	path path
}

func placements() (all []placement) {
	for _, s := range []site{siteA, siteB} {
		for _, p := range []path{local, upstream, failover, route} {
			all = append(all, placement{s, p})
		}
	}

	return all
}

func (s scope) appliesAt(at placement) bool {
	switch s {
	case served:
		return at.site == at.path.destination()
	case called:
		return at.site == siteA && at.path != upstream
	case withinSite:
		return at.site == siteA && at.path == local
	default:
		panic("the setting has no scope")
	}
}

// Results list the instances that responded, or else the errors. "@" stands for the site that the path leads to.
const (
	anyInstance = "@/v1 @/v2"
	noInstance  = "503 no-healthy-instance"
	rejected    = "rejected when written"
)

// expected returns the result of the calls to a service that has a setting.
func expected(s setting, at placement) string {
	result := cmp.Or(s.without, anyInstance)
	if s.scope.appliesAt(at) {
		result = s.with
	}

	result = cmp.Or(s.except[at], result)
	if s.inBothSites || at.site == siteA {
		if slices.Contains(s.rejectedOn, at.path) {
			return rejected
		}
	}

	return strings.ReplaceAll(result, "@", string(at.path.destination()))
}
