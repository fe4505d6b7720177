package traffic

import (
	"slices"

	"github.com/meshd/meshd/catalog"
)

// PeerFailover sends calls to the service with the same name in peer meshes when the local instances cannot
// serve them.
type PeerFailover struct {
	// Peers are tried in this order.
	Peers []string `json:"peers" order:"counts"`
	// MinHealthy is the number of healthy local instances needed to serve all traffic. With fewer, they keep a
	// proportional share. It defaults to 1.
	MinHealthy int `json:"min_healthy,omitzero"`
	// MaxLatency fails requests over while most local responses take longer than this to start. 0 disables it.
	MaxLatency catalog.Duration `json:"max_latency,omitzero"`
}

// LocalShare returns the fraction of the calls that a number of healthy local instances keep.
func (f *PeerFailover) LocalShare(healthy int) float64 {
	return min(float64(healthy)/float64(max(f.MinHealthy, 1)), 1)
}

// FailsOverToPeers reports whether the called port's PeerFailover applies to a request that got this choice for a reason.
func (c *Choice) FailsOverToPeers(why Reason) bool {
	return c.called && !c.Action.Strict && why != ByRedirect && why != ByOverride
}

// Peers returns the peer meshes that any port fails over to, or that can hold a role, sorted.
func (p ServicePolicy) Peers() (all []string) {
	all = slices.Clone(p.RolePeers)
	for _, s := range p.scopes() {
		if f := s.written.PeerFailover; f != nil {
			all = append(all, f.Peers...)
		}
	}
	slices.Sort(all)
	return slices.Compact(all)
}

func (c *checker) peerFailover(at string, f *PeerFailover) {
	if f != nil {
		c.Peers(at+".peers", f.Peers)
		c.between(at+".min_healthy", f.MinHealthy, 1, maxCount)
		c.Timeout(at+".max_latency", f.MaxLatency)
	}
}
