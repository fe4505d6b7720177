package restore

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/state"
)

// A member is a host that the servers accept.
type member struct {
	state.NodeIdentity

	services  []string // the patterns that it may run
	forgotten bool
}

// memberOf returns the host that a state accepts under a name.
func memberOf(s *state.Snapshot, name string) (member, bool) {
	host, joined := state.HostOf(s, name)
	if !joined || len(host.Keys) == 0 || s.HostRevoked(name, host.Since) {
		return member{}, false
	}

	node, exists := state.Nodes.Get(s, name)
	if !exists && s.Forgotten(name) {
		tombstone, _ := state.ForgottenNodes.Get(s, name)
		node.Value = tombstone.Value.Node
	}

	if node.Value.Name != name {
		return member{}, false
	}

	return member{NodeIdentity: host, services: node.Value.Services, forgotten: s.Forgotten(name)}, true
}

// A decision says whether the snapshot admits a later host, and with which services.
type decision struct {
	admitted bool
	reason   string
	services []string
}

// tokenIndex holds join tokens by accessor.
type tokenIndex map[string]acl.JoinToken

func tokensByAccessor(s *state.Snapshot) tokenIndex {
	tokens := tokenIndex{}

	for _, record := range state.JoinTokens.All(s) {
		if record.Err == nil && !record.Value.IsProof() {
			tokens[record.Value.Accessor] = record.Value
		}
	}

	return tokens
}

// admit decides about a later host. As in a join, an existing node record takes precedence over the services of a token or rule.
func (r *review) admit(name string, host member) decision {
	switch {
	case r.Saved.Has(state.Nodes.Path(name)):
		return r.admitByRecord(name, host)
	case host.Origin.Token != "":
		return r.admitByToken(name, host)
	case host.Origin.Rule != "" && host.Grant != nil:
		return r.admitByRule(name, host)
	default:
		return decision{reason: "the snapshot has no record of its node, and an older server didn't record how it was admitted"}
	}
}

func (r *review) admitByRecord(name string, host member) decision {
	node, exists := state.Nodes.Get(r.Saved, name)
	if !exists || node.Err != nil {
		return decision{reason: "the snapshot has no readable record of its node"}
	}

	// Teams may share a host on purpose, so the services that it already has don't count.
	others := slices.DeleteFunc(slices.Clone(node.Value.Services), func(pattern string) bool { return covers(host.services, pattern) })

	service := host.Sponsor.Lacks(others)
	if service != "" {
		return decision{reason: "the snapshot's node may run " + service + ", but the host was admitted by " + host.Sponsor.Name +
			", which lacked write access to that service"}
	}

	return decision{admitted: true, reason: "its node is in the snapshot", services: intersect(node.Value.Services, host.services)}
}

// admitByToken needn't check the token's name or prefix, which never change and were checked when the host joined.
func (r *review) admitByToken(name string, host member) decision {
	token, ok := r.tokens[host.Origin.Token]

	switch {
	case !ok || !token.Pending(host.Since):
		return decision{reason: "neither its node nor its join token is in the snapshot"}
	case state.NodeRevoked(r.Saved, name) && !token.Replace:
		return decision{reason: nameRevoked}
	default:
		return decision{
			admitted: true,
			reason:   "its join token " + token.Accessor + " is in the snapshot",
			services: intersect(token.Services, host.services),
		}
	}
}

const nameRevoked = "its name is revoked in the snapshot"

func (r *review) admitByRule(name string, host member) decision {
	rule, ok := state.JoinRules.Get(r.Saved, host.Origin.Rule)

	switch {
	case !ok || rule.Err != nil:
		return decision{reason: "neither its node nor its join rule is in the snapshot"}
	case state.RuleDigest(rule.Value) != host.Grant.Digest:
		return decision{reason: "it joined through a different version of join rule " + host.Origin.Rule}
	case state.NodeRevoked(r.Saved, name):
		return decision{reason: nameRevoked}
	default:
		return decision{
			admitted: true,
			reason:   "its join rule " + host.Origin.Rule + " is in the snapshot",
			services: intersect(intersect(host.Grant.Services, rule.Value.Patterns()), host.services),
		}
	}
}

// intersect returns the patterns for the services that both lists allow. If b allows everything in a, the result equals a.
func intersect(a, b []string) []string {
	both := slices.DeleteFunc(slices.Clone(a), func(pattern string) bool { return !covers(b, pattern) })

	for _, pattern := range b {
		if covers(a, pattern) && !covers(both, pattern) {
			both = append(both, pattern)
		}
	}

	return both
}

// covers reports whether the granted patterns allow every service that matches a pattern.
func covers(granted []string, pattern string) bool {
	service, _ := catalog.ParseName(pattern) // a name with a wildcard never satisfies MayRun
	return slices.Contains(granted, "*") || slices.Contains(granted, pattern) || catalog.Node{Services: granted}.MayRun(service)
}
