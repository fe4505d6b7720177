package source

import (
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/listdiff"
)

// claims are the names and ports in use during one merge. They keep their memory for the next merge, which then allocates nothing for an
// unchanged service. The zero value is ready for reset.
type claims struct {
	// resources is keyed by network and claimed resource.
	resources map[[2]string]*resource
	// merge counts the merges, and since is the first one that used resources.
	merge, since uint64
}

// resource is a name or a port. Its holders are valid only during the merge that set them.
type resource struct {
	merge   uint64
	holders []claim
	// transient are the holders that aren't lasting. Hundreds of files may share a port, and they conflict only with these.
	transient []claim
}

type claim struct {
	*catalog.Claim

	origin  string
	lasting bool
	open    bool // open to all processes on the host
}

// instanceClaims caches the claims of an instance, whose network never changes. The zero value is empty.
type instanceClaims struct {
	merge      uint64 // when they were derived
	definition *catalog.Definition
	claims     []catalog.Claim
	resources  []*resource // parallel to claims
}

// reset starts a merge of some number of services, in which only the host holds anything.
func (all *claims) reset(host []catalog.Claim, services int) {
	const resourcesPerService = 64 // far more than is usual, so that only leftovers exceed it

	all.merge++

	if all.resources == nil || len(all.resources) > resourcesPerService*services+len(host) {
		all.resources, all.since = map[[2]string]*resource{}, all.merge
	}

	for i := range host {
		all.hold(all.resource("", host[i].At()), claim{Claim: &host[i], lasting: true})
	}
}

func (all *claims) resource(network, at string) *resource {
	key := [2]string{network, at}
	if all.resources[key] == nil {
		all.resources[key] = &resource{}
	}

	return all.resources[key]
}

// rivals returns the holders of a resource that a service can conflict with. A source resolves the conflicts between its lasting
// services, because it knows their earlier versions.
func (all *claims) rivals(r *resource, s *Service) []claim {
	switch {
	case r.merge != all.merge:
		return nil
	case s.Lasting:
		return r.transient
	default:
		return r.holders
	}
}

func (all *claims) hold(r *resource, c claim) {
	if r.merge != all.merge {
		r.merge, r.holders, r.transient = all.merge, r.holders[:0], r.transient[:0]
	}

	r.holders = append(r.holders, c)
	if !c.lasting {
		r.transient = append(r.transient, c)
	}
}

// update makes own the claims of s.
func (all *claims) update(own *instanceClaims, s *Service) {
	if own.merge >= all.since && (own.definition == &s.Definition || listdiff.Equal(own.definition, &s.Definition)) {
		return
	}

	*own = instanceClaims{merge: all.merge, definition: &s.Definition, claims: s.Definition.Claims()}

	for _, c := range own.claims {
		network := s.Network.Name()
		if c.IsInstance() {
			network = ""
		}

		own.resources = append(own.resources, all.resource(network, c.At()))
	}
}

// add records all of a service's claims. On a conflict, it records none and returns the reason. own is the service's cache.
func (all *claims) add(s *Service, own *instanceClaims) (problem string) {
	all.update(own, s)

	open := s.Workload == nil && s.Definition.Workload == catalog.Workload{}

	for i, r := range own.resources {
		c := &own.claims[i]
		for _, other := range all.rivals(r, s) {
			if clash := c.Clash(*other.Claim, other.origin); clash != nil {
				return clash.Problem
			}
			// On a shared listener, one service's workload block would lock out the other's processes.
			if c.SharesListener(*other.Claim) && open != other.open {
				return "port " + c.At() + " is already used by an upstream in " + other.origin + ": choose another port, or add a workload block to the service file"
			}
		}
	}

	for i, r := range own.resources {
		all.hold(r, claim{&own.claims[i], s.Origin, s.Lasting, open})
	}

	return ""
}
