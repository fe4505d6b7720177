package traffic

import (
	"cmp"
	"slices"

	"github.com/meshd/meshd/catalog"
)

// A Ref identifies a service in this mesh or in a peer mesh.
type Ref struct {
	// Peer is empty for this mesh.
	Peer    string
	Service catalog.Name
}

// String returns the service as users write it, such as "api" or "site-b:shop/api".
func (r Ref) String() string { return catalog.WithPeer(r.Peer, r.Service.Short()) }

// Imports returns the peer meshes' services that the route sends to, sorted.
func (r Route) Imports() (refs []Ref) {
	for i := range r.Rules {
		for _, d := range r.Rules[i].To {
			if d.Peer() != "" {
				refs = append(refs, d.ref(r.Ref()))
			}
		}
	}

	slices.SortFunc(refs, func(a, b Ref) int { return cmp.Or(cmp.Compare(a.Peer, b.Peer), a.Service.Compare(b.Service)) })

	return slices.Compact(refs)
}

// withoutPeer returns the backend as its peer mesh would name it. It returns b and false unless b is a valid name in a peer mesh.
func (b Backend) withoutPeer() (Backend, bool) {
	peer, service := catalog.CutPeer(b.Service)
	if _, err := catalog.ParseName(service); peer == "" || err != nil {
		return b, false
	}

	b.Service = service

	return b, true
}

// inPeer returns the settings for calls that a route sends to a peer mesh. The peer mesh selects the instances. All else
// comes from s, the settings of the port that was called, so a service keeps its timeouts and retries while it moves.
func (s Settings) inPeer(shared Settings) Settings {
	s = s.WithoutFailover()
	s.Subsets, s.DefaultSubset = shared.Subsets, shared.DefaultSubset

	return s
}

// peerBackend is backend for a destination in a peer mesh. What the peer mesh shares can change at any time, so it never
// causes an error.
func (v *reviewer) peerBackend(at, called string, b Backend) Settings {
	own, ref := v.lookup(v.own), b.ref(v.own)
	if len(own.Policy.Roles) > 0 {
		v.errors.Add(at+".service", "%s has roles, and a route could send a role's calls to a second holder in %s: list the peer mesh in the service policy's roles instead",
			v.own.Short(), ref.Peer)
	}

	const effect = "so this destination receives no calls"

	shared, exported := own.Imports[ref]
	name := shared.PortName(b.portFrom(v.own, called))
	from, _ := own.Service.Port(called)

	switch to, hasPort := shared.Service.Port(name); {
	case !exported:
		v.warnings.Add(at+".service", "%s is not exported to this mesh yet, %s", ref, effect)
	case !hasPort:
		v.warnings.Add(at+".port", "%s has no port %q%s, %s", ref, name, has(portNames(shared.Service)), effect)
	case from.Name != "" && !Compatible(from.Protocol, to.Protocol):
		v.warnings.Add(at, "port %s of %s is %s, but port %s of %s is %s, %s",
			from.Name, v.own.Short(), from.Protocol.OrAuto(), to.Name, ref, to.Protocol.OrAuto(), effect)
	}

	return own.Policy.For(called).inPeer(shared.Policy.For(name))
}
