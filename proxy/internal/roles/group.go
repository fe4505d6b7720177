package roles

import (
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
)

// The values of proxy.Endpoint.Tier.
const (
	tierServing = iota
	tierStale
	tierFrozen
)

// viewState is how far a caller can rely on its plan.
type viewState int

const (
	viewOffline viewState = iota
	// viewRecovering follows a reconnection. The servers may have just returned, with records from before the outage.
	viewRecovering
	viewSettled
)

type groupKey struct{ source, service spiffe.ID }

type memberKey struct{ node, instance string }

func keyOf(m proxy.RoleMember) memberKey { return memberKey{m.Node, m.Instance} }

// Knowledge is what a caller has learned about an instance.
type Knowledge struct {
	Role    string `json:"role,omitempty"`
	Healthy bool   `json:"healthy,omitzero"`
	// Responded is set once the instance's proxy has responded to a probe.
	Responded bool `json:"responded,omitzero"`
	// Superseded is set if a stronger claim to Role has been seen. It voids a frozen claim, even after the successor is gone.
	Superseded bool `json:"superseded,omitzero"`
}

// member is one instance, as one caller sees it.
type member struct {
	Knowledge

	planned proxy.RoleMember
	probed  bool // a probe has finished
	rank    Rank // of the latest response; 0 if the latest probe failed
}

func newMember(planned proxy.RoleMember) *member {
	return &member{Knowledge: Knowledge{Role: planned.Role, Healthy: planned.Healthy}, planned: planned}
}

// withRecord returns the member that follows a new plan. A different pointer restarts the probes, and discards one in progress.
func (m *member) withRecord(planned proxy.RoleMember) *member {
	before := m.planned
	m.planned = planned

	// The record of an unreachable node can be new to this caller, yet older than a response.
	if m.holdsLease() || !m.Responded {
		if planned.Role != before.Role && planned.Role != m.Role {
			return newMember(planned)
		}

		if planned.Healthy != before.Healthy {
			m.Healthy = planned.Healthy
		}
	}

	if planned.Address != before.Address || planned.ServerName != before.ServerName {
		return &member{Knowledge: m.Knowledge, planned: planned}
	}

	return m
}

// observe records the result of a probe.
func (m *member) observe(claim Claim) {
	m.probed, m.rank = true, claim.Rank
	if claim.Rank == 0 {
		return
	}

	m.Superseded = m.Superseded && claim.Role == m.Role
	m.Role, m.Responded = claim.Role, true

	if claim.Rank > Frozen {
		m.Healthy = claim.Healthy
	}
}

func (m *member) holdsLease() bool { return !m.planned.Stale && !m.planned.Quarantined }

func (m *member) agreesWithPlan() bool {
	return m.Role == m.planned.Role && !m.Superseded && (m.Healthy == m.planned.Healthy || m.planned.Drained)
}

// plannedRank returns the rank that the member has without a response.
func (m *member) plannedRank(view viewState) Rank {
	trusted := view == viewSettled || view == viewRecovering && !m.Superseded
	if trusted && m.holdsLease() && m.Role == m.planned.Role {
		return Confirmed
	}

	return Frozen
}

// effectiveRank returns the rank of the member's claim. A connected caller knows better than the instance what the servers confirm.
func (m *member) effectiveRank(view viewState) Rank {
	switch {
	case m.rank == 0:
		return m.plannedRank(view)
	case view == viewOffline || m.rank == Frozen:
		return m.rank
	case !m.holdsLease():
		return Current
	case view == viewSettled:
		return max(m.rank, m.plannedRank(view))
	default:
		return m.rank
	}
}

func (m *member) tier(view viewState) int {
	switch {
	case m.Responded && m.probed && m.effectiveRank(view) == Frozen:
		return tierFrozen
	case m.planned.Stale:
		return tierStale
	default:
		return tierServing
	}
}

// verdict is how a caller uses an instance.
type verdict struct {
	claimed string // the role that it claims
	serves  string // the role for which it gets new calls
	retains bool   // its sessions for the claimed role stay open
	usable  bool
	tier    int
	byPlan  bool // the plan decides whether its sessions stay open, because a peer mesh claims its role
	ownName bool // calls use the instance's own server name, because its role is unknown
}

// group is the instances of one service, as one local service sees them.
type group struct {
	declared     traffic.Roles
	members      map[memberKey]*member
	returning    map[memberKey]bool // see noteReturning
	inPeers      []string           // see proxy.PeerRoles.Claimed
	takenOver    map[string]bool    // the roles in inPeers that a local instance has gained since; see yieldToPeer
	suspectUntil time.Time
	verdicts     map[memberKey]verdict // nil while the plan applies unchanged
}

func newGroup() *group { return &group{members: map[memberKey]*member{}, takenOver: map[string]bool{}} }

// noteReturning records the instances that booted during a server outage and passed the agent's readiness probe. The plan gives them
// a stale claim, but an endpoint in the serving tier.
func (g *group) noteReturning(candidates []proxy.RoleCandidate) {
	for _, candidate := range candidates {
		usable := candidate.Healthy && !candidate.Drained && candidate.Endpoint != (proxy.Endpoint{})
		if usable && candidate.Stale && candidate.Endpoint.Tier == tierServing {
			g.returning[keyOf(candidate.RoleMember)] = true
		}
	}
}

// needsProbes reports whether there is a reason to doubt the plan.
func (g *group) needsProbes(view viewState) bool {
	for _, m := range g.members {
		if !m.holdsLease() || !m.agreesWithPlan() {
			return true
		}
	}

	return view == viewOffline || time.Now().Before(g.suspectUntil)
}

// decide returns the new value of g.verdicts.
func (g *group) decide(view viewState) map[memberKey]verdict {
	if !g.needsProbes(view) {
		for key, m := range g.members {
			g.members[key] = newMember(m.planned)
		}

		clear(g.takenOver)

		return nil
	}

	verdicts := make(map[memberKey]verdict, len(g.members))

	for key, m := range g.members {
		if view == viewSettled && m.holdsLease() && m.rank == 0 { // the servers hear from it, and this caller doesn't
			m.Role, m.Healthy, m.Superseded = m.planned.Role, m.planned.Healthy, false
		}

		v := verdict{claimed: m.Role, serves: m.Role, retains: true, usable: m.Healthy && !m.planned.Drained, tier: m.tier(view)}

		role, declared := g.declared.Find(m.Role)
		m.Superseded = m.Superseded && role.Exclusive

		if declared && m.planned.Stale && m.probed && !m.Responded { // neither the servers nor its proxy vouch for it
			v.serves = ""
			v.ownName = g.returning[key]
		}

		// After a probe, it either has a current claim or serves no role, so this never promotes a frozen claim.
		if g.returning[key] && m.probed && v.tier == tierStale {
			v.tier = tierServing
		}

		verdicts[key] = v
	}

	for _, role := range g.declared {
		if role.Exclusive {
			g.chooseHolder(role.Name, view, verdicts)
		}
	}

	for _, role := range g.inPeers {
		g.yieldToPeer(role, view, verdicts)
	}

	return verdicts
}

// chooseHolder takes an exclusive role from every claimant except a single strongest one.
func (g *group) chooseHolder(role string, view viewState, verdicts map[memberKey]verdict) {
	ranks := g.rankClaims(role, view)
	best := Frozen
	counts := map[Rank]int{}

	for _, rank := range ranks {
		best = max(best, rank)
		counts[rank]++
	}

	for key, rank := range ranks {
		v := verdicts[key]
		v.retains = rank == best

		if rank < best || counts[best] > 1 {
			v.serves = ""
		}

		verdicts[key] = v
		g.members[key].Superseded = rank < best
	}
}

// rankClaims returns the rank of each claim to a role, or 0 if it is void.
func (g *group) rankClaims(role string, view viewState) map[memberKey]Rank {
	// Until every claimant has been probed, the first one to respond would always look the strongest.
	rankOf := (*member).effectiveRank
	planHasHolder := false

	for _, m := range g.members {
		if m.Role == role && !m.probed {
			rankOf = (*member).plannedRank
		}

		planHasHolder = planHasHolder || m.planned.Role == role && !m.planned.Stale
	}

	ranks := map[memberKey]Rank{}

	for key, m := range g.members {
		if m.Role != role {
			continue
		}

		hasSuccessor := m.Superseded || planHasHolder && m.planned.Stale && !m.Responded

		ranks[key] = rankOf(m, view)
		if ranks[key] == Frozen && hasSuccessor {
			ranks[key] = 0
		}
	}

	return ranks
}
