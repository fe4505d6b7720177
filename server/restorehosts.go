package server

import (
	"encoding/json"
	"iter"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

// keepSuccessor keeps a node name assigned to the host that took it over after the snapshot. Otherwise, the previous host would be readmitted,
// or its revocation would apply to the new one.
func (c *restoreCheck) keepSuccessor(pair store.Pair) {
	name, ok := strings.CutPrefix(pair.Key, string(state.NodeIdentities.Kind())+"/")
	if !ok || !c.same || !c.now.Has(state.Nodes.Path(name)) {
		return
	}
	then, _ := state.NodeIdentities.Read(name, pair.Value)
	if now, joined := state.NodeIdentities.Get(c.now, name); joined && now.Err == nil && !now.Value.Since.Equal(then.Since) {
		c.following[pair.Key], c.following[state.NodeStatuses.Path(name)] = true, true
	}
}

// dropReplaced leaves out the records that would readmit a replaced host when keepSuccessor has no record to keep instead, for example
// because the node has since been deleted.
func (c *restoreCheck) dropReplaced(pair store.Pair) {
	if !c.same || c.following[pair.Key] {
		return
	}

	kind, name, _ := strings.Cut(pair.Key, "/")

	switch state.Kind(kind) {
	case state.NodeIdentities.Kind():
		host, _ := state.NodeIdentities.Read(name, pair.Value)
		if c.wasReplaced(name, host) {
			c.dropped[pair.Key] = true
			c.dropped[state.NodeStatuses.Path(name)] = true
		}
	case state.ForgottenNodes.Kind():
		tombstone, _ := state.ForgottenNodes.Read(name, pair.Value)
		c.dropped[pair.Key] = c.wasReplaced(name, tombstone.Identity)
	default:
	}
}

// wasReplaced reports whether a later host has joined under a host's node name. It relies on the later host's certificate records, which
// survive deletions and restores until they expire.
func (c *restoreCheck) wasReplaced(name string, host state.NodeIdentity) bool {
	current, _ := state.HostOf(c.now, name)
	if current.Since.Equal(host.Since) {
		return false // a server with a fast clock may have admitted its predecessor
	}

	for _, leaf := range c.now.LeavesOf(name) {
		if leaf.Value.Joined.After(host.Since) {
			return true
		}
	}

	return false
}

// rewrite implements backup.Policy.Rewrite. It relies on a node's identity record coming before the node's record in key order.
func (c *restoreCheck) rewrite(pairs iter.Seq2[store.Pair, error]) iter.Seq2[store.Pair, error] {
	return func(yield func(store.Pair, error) bool) {
		for pair, err := range state.Carry(pairs) {
			if err == nil && c.dropped[pair.Key] {
				continue
			}

			name, isNode := strings.CutPrefix(pair.Key, string(state.Nodes.Kind())+"/")
			if err == nil && isNode && c.following[state.NodeIdentities.Path(name)] {
				pair.Value, err = c.narrowed(name, pair.Value)
			}
			if !yield(pair, err) {
				return
			}
		}
	}
}

// narrowed returns a node from the snapshot without the services that its current host isn't allowed to run, because that host may belong to
// another team.
func (c *restoreCheck) narrowed(name string, raw []byte) ([]byte, error) {
	then, _ := state.Nodes.Read(name, raw)
	now, _ := state.Nodes.Get(c.now, name)
	both := coveredBy(now.Value, then.Services)
	if len(both) == len(then.Services) {
		return raw, nil
	}
	for _, p := range coveredBy(then, now.Value.Services) {
		if !slices.Contains(both, p) {
			both = append(both, p)
		}
	}
	then.Services = both
	return json.Marshal(then)
}

// coveredBy returns the patterns for which a node may run every matching service.
func coveredBy(n catalog.Node, patterns []string) []string {
	return slices.DeleteFunc(slices.Clone(patterns), func(p string) bool {
		service, _ := catalog.ParseName(p) // a name with a wildcard never satisfies MayRun
		return !slices.Contains(n.Services, "*") && !slices.Contains(n.Services, p) && !n.MayRun(service)
	})
}
