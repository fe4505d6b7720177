// Package restore saves and restores snapshots. It decides which records and hosts outlast a restore, and reports the calls that it
// reopens.
// See DESIGN.md.
package restore

import (
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/pki"
	"github.com/meshd/meshd/server/state"
)

// Request describes a restore.
type Request struct {
	// Saved is the snapshot's state, and Live is the state that it replaces.
	Saved, Live *state.Snapshot
	// Taken is when the snapshot was saved, and Now is the current time.
	Taken, Now time.Time
	// RevokeLater revokes the hosts that joined after the snapshot, on behalf of the caller By.
	RevokeLater bool
	By          string
}

// Report describes the effect of a restore on hosts.
type Report struct {
	Hosts    []client.RestoredHost
	Warnings []string
}

// Hosts amends the state that is about to be restored. tx must start from the snapshot, with the live certificate records, revocations and
// unused join tokens.
func Hosts(tx *state.Tx, request Request) (Report, error) {
	r := &review{Request: request, tx: tx, tokens: tokensByAccessor(request.Saved)}

	reviewNode := r.reviewNode
	if r.Saved.ClusterID() != r.Live.ClusterID() {
		if r.RevokeLater {
			return Report{}, &client.Error{
				Code:    client.CodeConflict,
				Message: "cannot revoke later hosts: this cluster was rebuilt, so it has no record of their certificates",
				Next:    "nothing was changed; restore without revoking, and then invalidate all certificates with an emergency root rotation",
			}
		}

		reviewNode = r.reviewRebuiltNode
	}

	for _, name := range nodeNames(r.Saved, r.Live) {
		if err := reviewNode(name); err != nil {
			return Report{}, err
		}
	}

	if !r.RevokeLater {
		return r.report, nil
	}

	r.warnAboutCredentials()

	return r.report, pki.CheckRevocationLimit(tx.Snapshot(), r.revokedKeys)
}

// review holds the progress of one call to Hosts.
type review struct {
	Request

	tx          *state.Tx
	tokens      tokenIndex
	report      Report
	revokedKeys int
}

// nodeNames returns every name that has had a host, in order.
func nodeNames(states ...*state.Snapshot) []string {
	var names []string

	for _, s := range states {
		names = slices.Concat(names, state.NodeIdentities.Keys(s), state.ForgottenNodes.Keys(s), state.PrunedNodes.Keys(s))

		for key := range state.Leaves.All(s) {
			names = append(names, key.Node)
		}
	}

	slices.Sort(names)

	return slices.Compact(names)
}

func (r *review) note(name, change, reason string, services ...string) {
	r.report.Hosts = append(r.report.Hosts, client.RestoredHost{Node: name, Change: change, Reason: reason, Services: services})
}

// reviewRebuiltNode handles a name when the snapshot is from another cluster, so that only the snapshot's own hosts are admitted.
func (r *review) reviewRebuiltNode(name string) error {
	state.PrunedNodes.Delete(r.tx, name) // the node may have been deleted for good since

	if _, ok := memberOf(r.Live, name); ok {
		r.note(name, client.HostDropped, "it joined a different cluster than the snapshot's")
	}

	if saved, ok := memberOf(r.Saved, name); ok && !saved.forgotten {
		r.note(name, client.HostReturning, "it is in the snapshot", saved.services...)
	}

	return nil
}

// reviewNode handles a name when the snapshot is from the running cluster.
func (r *review) reviewNode(name string) error {
	r.reviewSavedHost(name)

	if r.RevokeLater {
		if err := r.revokeLater(name); err != nil {
			return err
		}
	}

	live, ok := memberOf(r.Live, name)
	if !ok {
		return r.reviewPrunedHost(name)
	}

	if !r.isLater(name, live.Since) {
		saved, _ := memberOf(r.Saved, name)
		if !saved.Since.Equal(live.Since) {
			r.note(name, client.HostDropped, "it had been removed when the snapshot was taken")
		}

		return nil
	}

	if r.RevokeLater {
		return nil
	}

	decision := r.admit(name, live)
	if !decision.admitted {
		r.note(name, client.HostDropped, decision.reason)
		return nil
	}

	r.note(name, client.HostKept, decision.reason, decision.services...)

	return r.keep(name, live, decision)
}

// reviewSavedHost removes the snapshot's host of a name if it must not return, and reports it if it does.
func (r *review) reviewSavedHost(name string) {
	host, ok := state.LastHostOf(r.Saved, name)
	if !ok {
		return
	}

	if r.wasReplaced(name, host.Since) {
		r.removeHost(name)
		return
	}

	live, isMember := memberOf(r.Live, name)
	isMember = isMember && live.Since.Equal(host.Since)

	if _, undoable := state.UndoablePrune(r.Live, name, r.Now); !undoable && !isMember {
		state.PrunedNodes.Delete(r.tx, name)
	}

	saved, ok := memberOf(r.Saved, name)

	switch {
	case !ok || r.Live.HostRevoked(name, saved.Since):
	case !isMember:
		r.note(name, client.HostReturning, "it was removed after the snapshot", saved.services...)
	case live.forgotten && !saved.forgotten:
		r.note(name, client.HostReturning, "it was forgotten after the snapshot", saved.services...)
	}
}

// reviewPrunedHost readmits a later host whose node was pruned, if the snapshot returns the node to the same set.
func (r *review) reviewPrunedHost(name string) error {
	pruned, ok := state.UndoablePrune(r.Live, name, r.Now)
	if !ok || r.RevokeLater || !r.isLater(name, pruned.Host.Identity.Since) {
		return nil
	}

	membership, _ := state.SetMembers.Get(r.Saved, state.Member{Kind: string(client.KindNode), Name: name})
	decision := r.admitByRecord(name, member{NodeIdentity: pruned.Host.Identity, services: pruned.Services})

	if membership.Value.Set != pruned.Set || !decision.admitted {
		r.note(name, client.HostDropped, "its node was pruned, and the snapshot's set doesn't admit it")
		return nil
	}

	r.note(name, client.HostReturning, "the snapshot returns its pruned node to set "+pruned.Set, decision.services...)

	return r.keepForgotten(name, pruned.Host, decision)
}

// wasReplaced reports whether a host that joined after the snapshot has taken the name from the snapshot's host.
func (r *review) wasReplaced(name string, joined time.Time) bool {
	current, ok := state.LastHostOf(r.Live, name)
	if ok && current.Since.Equal(joined) {
		return false
	}

	if len(r.laterHosts(name)) > 0 {
		return true
	}

	// If the current host is the earlier one, the live state is older than the snapshot.
	return !current.Since.Before(joined) || !ok && state.HostReplaced(r.Live, name, joined)
}

// isLater reports whether a host joined after the snapshot. Around that time, it relies on the snapshot's records rather than on the
// servers' clocks.
func (r *review) isLater(name string, joined time.Time) bool {
	saved, _ := state.LastHostOf(r.Saved, name)
	if saved.Since.Equal(joined) || joined.Before(r.Taken.Add(-ca.Backdate)) {
		return false
	}

	for _, leaf := range r.Saved.LeavesOf(name) {
		if leaf.Value.Joined.Equal(joined) {
			return false
		}
	}

	return true
}

// laterHosts returns the join times of a name's later hosts, including removed ones that still have certificates.
func (r *review) laterHosts(name string) []time.Time {
	var joined []time.Time

	if host, ok := state.LastHostOf(r.Live, name); ok {
		joined = append(joined, host.Since)
	}

	for _, leaf := range r.Live.LeavesOf(name) {
		joined = append(joined, leaf.Value.Joined)
	}

	slices.SortFunc(joined, time.Time.Compare)
	joined = slices.CompactFunc(joined, time.Time.Equal)

	return slices.DeleteFunc(joined, func(t time.Time) bool { return !r.isLater(name, t) })
}

// revokeLater revokes the later hosts of a name.
func (r *review) revokeLater(name string) error {
	joined := slices.DeleteFunc(r.laterHosts(name), func(t time.Time) bool { return r.Live.HostRevoked(name, t) })
	if len(joined) == 0 {
		return nil
	}

	revocation := state.Revocation{Joined: joined, Time: r.Now.UTC(), By: r.By, Reason: "joined after a restored snapshot"}
	r.revokedKeys += len(r.Live.RevokedBy(state.LeafKey{Node: name}, revocation))
	r.note(name, client.HostRevoked, "it joined after the snapshot")

	// Without a status, the node would be reported as one that has never joined.
	if r.Saved.Has(state.Nodes.Path(name)) {
		if err := copyRecord(r, state.NodeStatuses, name); err != nil {
			return err
		}
	}

	return pki.RevokeInRestore(r.tx, r.Live, name, revocation)
}

// warnAboutCredentials names the restored tokens and rules with which a revoked host could join under another name.
func (r *review) warnAboutCredentials() {
	restored := tokensByAccessor(r.tx.Snapshot())

	for _, reported := range r.report.Hosts {
		host, _ := state.LastHostOf(r.Live, reported.Node)

		var credential string

		switch {
		case reported.Change != client.HostRevoked:
			continue
		case restored[host.Origin.Token].Pending(r.Now):
			credential = "join token " + host.Origin.Token
		case r.Saved.Has(state.JoinRules.Path(host.Origin.Rule)):
			credential = "join rule " + host.Origin.Rule
		default:
			continue
		}

		warning := credential + " admitted a revoked host, and still admits hosts under other names: replace it if it may be compromised"
		if !slices.Contains(r.report.Warnings, warning) {
			r.report.Warnings = append(r.report.Warnings, warning)
		}
	}
}
