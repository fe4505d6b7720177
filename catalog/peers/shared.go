package peers

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/catalog"
)

// Bounds of what one peer exports.
const (
	MaxServices  = 10_000
	MaxInstances = 500 // of one service
	MaxCallers   = 500 // patterns of one service
	maxNames     = 64  // ports of an instance, and subsets of a port
)

// A Service is the view of an exported service that a peer mesh receives.
type Service struct {
	Spec      catalog.Service `json:"spec"`
	Instances []Instance      `json:"instances,omitempty"`
	// Selection is nil if the service has neither a policy nor a rollout, or if the peer mesh runs 0.7.0. Read it with Specs.
	Selection *Selection `json:"selection,omitempty"`
	// DefaultSubsets has the default subset of each port that has one, for callers that don't know Selection. Every port has one
	// if the service has a rollout, so that such callers reach only the instances that Port.Subsets allows.
	DefaultSubsets map[string]string `json:"default_subsets,omitempty"`
	// Rivals lists the importing mesh's instances that claim an exclusive role at the same time as one of Instances. Each is its
	// node, "/" and its catalog.RoleID.
	Rivals []string `json:"rivals,omitempty"`
	// Callers records whether intentions might allow calls from "ns/web", "ns/*" and "*/*" in the importing mesh. It only saves
	// denied calls a round trip; the instance's proxy still makes the decision.
	Callers map[string]bool `json:"callers,omitempty"`
}

// An Instance is an instance of an exported service.
type Instance struct {
	Node    string       `json:"node"`
	ID      string       `json:"id"`
	Address string       `json:"address"`
	Weight  int          `json:"weight,omitzero"`
	Tier    catalog.Tier `json:"tier,omitzero"`
	Ports   []Port       `json:"ports"`
	// Role is the declared role that the instance claims, if ID doesn't include it yet. Read it with Claim.
	Role string `json:"role,omitempty"`
	// Stale is set if the instance claims a role, and the claim is stale whatever its Tier. See traffic.PeerClaim.
	Stale bool `json:"stale,omitzero"`
}

// A Port is a port of an exported instance, with the subsets that the instance belongs to on that port.
type Port struct {
	Name string `json:"name"`
	// Subsets are those that the instance can serve for a caller that doesn't follow the service's rollout.
	Subsets []string `json:"subsets,omitempty"`
	// RolloutSubsets is set if the service has a rollout. Read it with AllSubsets.
	RolloutSubsets []string `json:"rollout_subsets,omitempty"`
	// Outside lists the subset rules whose TCP sessions to the port must close; see traffic.Specs.Outside.
	Outside []string `json:"outside,omitempty"`
	// Number is the application's port number, with which callers of a virtual address select the port. It is shared only if the
	// service has several ports.
	Number uint16 `json:"number,omitzero"`
}

// MayAllow reports whether intentions might allow any call from source.
func (s Service) MayAllow(source catalog.Name) bool {
	for _, pattern := range []string{source.String(), source.Namespace + "/*", "*/*"} {
		if may, ok := s.Callers[pattern]; ok {
			return may
		}
	}
	return false
}

// Count returns how many instances are in a tier.
func (s Service) Count(tier catalog.Tier) (n int) {
	for _, i := range s.Instances {
		if i.Tier == tier {
			n++
		}
	}
	return n
}

// Validate rejects anything that could make a proxy's plan invalid; see catalog.FieldErrors.
func (s Service) Validate() error {
	var p catalog.Problems
	if len(s.Spec.Ports) > maxNames || len(s.DefaultSubsets) > maxNames || len(s.Callers) > MaxCallers {
		p.Add("", "has too many ports or callers")
		return p.Err()
	}
	p.Under("spec", s.Spec.Validate())
	for _, subset := range s.DefaultSubsets {
		p.Under("default_subsets", catalog.CheckLabel(subset))
	}
	s.Selection.validate(&p)
	atMost(&p, "rivals", s.Rivals, MaxInstances)
	seen := map[[2]string]bool{}
	for n, i := range atMost(&p, "instances", s.Instances, MaxInstances) {
		at, key := fmt.Sprintf("instances[%d]", n), [2]string{i.Node, i.ID}
		if p.Under(at, i.Validate()); seen[key] {
			p.Add(at, "is listed twice")
		}
		seen[key] = true
	}
	return p.Err()
}

// Validate is Service.Validate for one instance.
func (i Instance) Validate() error {
	if err := (catalog.Instance{Service: "any", Node: i.Node, ID: i.ID, Weight: i.Weight}).Validate(); err != nil {
		return err
	}
	var p catalog.Problems
	p.RemoteAddress("address", i.Address, catalog.DefaultMeshPort)
	for _, port := range atMost(&p, "ports", i.Ports, maxNames) {
		p.Under("ports", catalog.CheckLabel(port.Name))
		for _, subset := range atMost(&p, "subsets", port.Subsets, maxNames) {
			p.Under("subsets", catalog.CheckLabel(subset))
		}
		for _, subset := range atMost(&p, "outside", port.Outside, maxNames) {
			p.Under("outside", catalog.CheckLabel(subset))
		}
		for _, subset := range atMost(&p, "rollout_subsets", port.RolloutSubsets, 4*maxNames) {
			p.Under("rollout_subsets", checkRolloutSubset(subset))
		}
	}
	if i.Role != "" {
		p.Under("role", catalog.CheckLabel(i.Role))
	}
	return p.Err()
}

// ProxyMeta is the mesh gateway metadata key whose value, set by the agent, distinguishes successive proxy processes.
const ProxyMeta = "mesh-proxy"

// Gateways describes the mesh gateways on one side of a peering.
type Gateways struct {
	Service catalog.Name `json:"service"`
	// Count includes gateways without an address.
	Count     int      `json:"count,omitzero"`
	Addresses []string `json:"addresses,omitempty"`
	// Epoch changes whenever a gateway is added or removed, or its proxy process changes.
	Epoch uint32 `json:"epoch,omitzero"`
}

// Validate reports every problem; see catalog.FieldErrors.
func (g Gateways) Validate() error {
	var p catalog.Problems
	if g.Service.IsZero() || g.Count < len(g.Addresses) {
		p.Add("", "the mesh gateway service is missing, or the gateway count is less than the number of addresses")
	}
	addresses(&p, "addresses", g.Addresses, catalog.DefaultMeshGatewayPort)
	return p.Err()
}

// A Route contains the information that a host needs to connect to a peer mesh.
type Route struct {
	TrustDomain string   `json:"trust_domain"`
	Direct      []string `json:"direct,omitempty"`
	// Near are the local mesh gateways, with their internal addresses. Far are the peer's, with their external addresses.
	Near Gateways `json:"near"`
	Far  Gateways `json:"far"`
	// Drained are the nodes whose gateways must not receive new connections.
	Drained []string `json:"drained,omitempty"`
	// Draining is true if one of the peer mesh's roots is about to be removed.
	Draining bool `json:"draining,omitzero"`
	// Datacenter is Peer.Datacenter.
	Datacenter bool `json:"datacenter,omitzero"`
}

// IsDirect reports whether host:port is in one of the direct ranges.
func (r Route) IsDirect(address string) bool {
	at, err := netip.ParseAddrPort(address)
	return err == nil && slices.ContainsFunc(r.Direct, func(text string) bool {
		prefix, _ := netip.ParsePrefix(text) // the zero prefix contains nothing
		return prefix.Contains(at.Addr().Unmap())
	})
}

// Reach contains the information that a mesh gateway needs about an exported service. Its instances have no
// Tier.
type Reach struct {
	To        []string   `json:"to"`
	Instances []Instance `json:"instances"`
}
