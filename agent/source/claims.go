package source

import (
	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/listdiff"
)

// claims are the names and ports in use during one merge. They keep their memory and the definitions' claims for the next merge, which
// then allocates nothing for an unchanged service. The zero value is ready for reset.
type claims struct {
	// resources is keyed by network and claimed resource.
	resources map[[2]string]*resource
	// instances is keyed by Key.
	instances map[string]*instanceClaims
	merge     uint64
}

// resource is a name or a port. Its holders are valid only during the merge that set them.
type resource struct {
	merge   uint64
	holders []claim
}

type claim struct {
	*catalog.Claim

	origin  string
	lasting bool
	open    bool // open to all processes on the host
}

// instanceClaims are the claims of a definition in a network.
type instanceClaims struct {
	definition catalog.Definition
	network    netns.Namespace
	claims     []catalog.Claim
	resources  []*resource // parallel to claims
}

// reset starts a merge of some number of services, in which only the host holds anything.
func (all *claims) reset(host []catalog.Claim, services int) {
	const resourcesPerService = 64 // far more than is usual, so that only leftovers exceed it

	if all.instances == nil || len(all.instances) > 2*services || len(all.resources) > resourcesPerService*services+len(host) {
		all.resources, all.instances = map[[2]string]*resource{}, map[string]*instanceClaims{}
	}

	all.merge++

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

func (all *claims) holders(r *resource) []claim {
	if r.merge != all.merge {
		return r.holders[:0]
	}

	return r.holders
}

func (all *claims) hold(r *resource, c claim) {
	r.holders, r.merge = append(all.holders(r), c), all.merge
}

func (all *claims) of(s *Service) *instanceClaims {
	own := all.instances[Key(s.Definition)]
	if own != nil && own.network == s.Network && listdiff.Equal(&own.definition, &s.Definition) {
		own.definition = s.Definition // a source may have made a new copy, which is faster to compare with next time

		return own
	}

	own = &instanceClaims{definition: s.Definition, network: s.Network, claims: s.Definition.Claims()}
	all.instances[Key(s.Definition)] = own

	for _, c := range own.claims {
		network := s.Network.Name()
		if c.IsInstance() {
			network = ""
		}

		own.resources = append(own.resources, all.resource(network, c.At()))
	}

	return own
}

// add records all of a service's claims. On a conflict, it records none and returns the reason.
func (all *claims) add(s *Service) (problem string) {
	own, open := all.of(s), s.Workload == nil && s.Definition.Workload == catalog.Workload{}

	for i, r := range own.resources {
		c := &own.claims[i]
		for _, other := range all.holders(r) {
			if s.Lasting && other.lasting {
				continue // already resolved by their source, which knows their earlier versions
			}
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
