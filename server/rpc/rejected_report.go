package rpc

import (
	"cmp"
	"context"
	"maps"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
)

// registrationGrace is how long a readmitted host may take to register its instances after it connects.
const registrationGrace = 5 * time.Second

// RejectedHost is a host that recently presented a valid node certificate, but gets no updates.
type RejectedHost struct {
	Node    string `json:"node"`
	Address string `json:"address"`
	// Reason is empty for a host that has been readmitted, but hasn't registered its instances yet.
	Reason meshpb.Reason `json:"reason,omitempty"`
	Since  time.Time     `json:"since"`
	// Services lists which services of a PropagationRequest the host runs.
	Services []catalog.Name `json:"services,omitempty"`

	// The remaining fields are set only for meshpb.ReasonTooOld.
	Version string `json:"version,omitempty"`
	// NodeExpires is when the node certificate that the host presented expires.
	NodeExpires time.Time `json:"node_expires,omitzero"`
	// ServicesExpire is the latest time by which the first of its services loses its certificate, or zero if none is on record.
	ServicesExpire time.Time `json:"services_expire,omitzero"`
}

// compareHosts orders hosts by node and address. Behind NAT, a clone can share both with a replaced host,
// but it is a different machine, and sorts last.
func compareHosts(a, b RejectedHost) int {
	rank := func(host RejectedHost) int {
		if host.Reason == meshpb.ReasonNodeCloned {
			return 1
		}

		return 0
	}

	return cmp.Or(cmp.Compare(a.Node, b.Node), cmp.Compare(a.Address, b.Address), cmp.Compare(rank(a), rank(b)))
}

// RejectedHosts returns the hosts in all servers' replies, sorted by node and address, with clones last at each.
func (f Fleet) RejectedHosts() []RejectedHost {
	var all []RejectedHost
	for _, reply := range f.Replies {
		all = slices.Concat(all, reply.Rejected, reply.TooOld)
	}

	slices.SortFunc(all, func(a, b RejectedHost) int {
		return cmp.Or(compareHosts(a, b), a.Since.Compare(b.Since))
	})

	var merged []RejectedHost

	for _, host := range all {
		last := len(merged) - 1
		if last >= 0 && compareHosts(merged[last], host) == 0 {
			merged[last].Services = slices.Concat(merged[last].Services, host.Services)
		} else {
			merged = append(merged, host)
		}
	}

	return merged
}

// retrying returns the hosts that keep trying to connect, and are still rejected: for their identity, or for their version.
func (r *rejections) retrying() (hosts, tooOld []RejectedHost) {
	contacts, snapshot := r.recent()

	for _, contact := range contacts {
		host := r.describe(snapshot, contact)

		switch {
		case !contact.retried || host.Reason == "":
		case host.Reason == meshpb.ReasonTooOld:
			tooOld = append(tooOld, host)
		default:
			hosts = append(hosts, host)
		}
	}

	return hosts, tooOld
}

// running returns the hosts that run any of the services with an outdated configuration, and that the catalog may not list.
func (r *rejections) running(services []catalog.Name) (hosts []RejectedHost) {
	contacts, snapshot := r.recent()

	for _, contact := range contacts {
		if contact.clone {
			continue // no caller knows its address, and its agent suspends its proxy
		}

		host := r.describe(snapshot, contact)

		for key, leaf := range snapshot.LeavesOf(contact.node) {
			service, usable := usableService(snapshot, key, leaf.Value)

			switch {
			case !usable || !leaf.Value.Joined.Equal(contact.joined):
			case !slices.Contains(services, service) || slices.Contains(host.Services, service):
			case contact.running != nil && !slices.Contains(strings.Split(*contact.running, ","), service.String()):
			case host.Reason != "" || awaitsRegistration(snapshot, contact, service):
				host.Services = append(host.Services, service)
			}
		}

		if len(host.Services) > 0 {
			hosts = append(hosts, host)
		}
	}

	return hosts
}

// describe evaluates a contact against the current state, which may have changed since.
func (r *rejections) describe(snapshot *state.Snapshot, contact rejection) RejectedHost {
	host := RejectedHost{Node: contact.node, Address: contact.address, Since: contact.first}
	reason := rejectionReason(r.auth.admit(snapshot, contact.caller))

	switch {
	case contact.clone:
		// While the node is connected, its status reports the clone.
		lease, held := state.Leases.Get(snapshot, contact.node)
		if reason == "" && (!held || lease.Value.Lost) {
			host.Reason = meshpb.ReasonNodeCloned
		}
	case reason == "" && contact.oldVersion != "":
		// With a live lease, the host has been upgraded, or a server of the previous release has accepted it.
		lease, held := state.Leases.Get(snapshot, contact.node)
		if !held || lease.Value.Lost || !lease.Value.Quarantined.IsZero() {
			host.Reason, host.Version = meshpb.ReasonTooOld, contact.oldVersion
			host.NodeExpires, host.ServicesExpire = contact.caller.until, firstExpiry(snapshot, contact)
		}
	case reason == "" || hasRejoined(snapshot, contact):
	case snapshot.HostRevoked(contact.node, contact.joined):
		host.Reason = meshpb.ReasonNodeRevoked
	case reason == meshpb.ReasonNodeReplaced && !snapshot.Has(state.NodeIdentities.Path(contact.node)):
		host.Reason = meshpb.ReasonNodeUnknown // the node was deleted and created again
	default:
		host.Reason = reason
	}

	return host
}

// firstExpiry returns the value of RejectedHost.ServicesExpire. It is an upper bound, because the host may have missed its newest certificates.
func firstExpiry(snapshot *state.Snapshot, contact rejection) time.Time {
	newest := map[catalog.Name]time.Time{}

	for _, leaf := range snapshot.LeavesOf(contact.node) {
		id := leaf.Value.ID
		service := catalog.Name{Namespace: id.Namespace, Name: id.Name}

		if id.Kind == spiffe.KindService && snapshot.Runs(contact.node, service) && leaf.Value.Expires.After(newest[service]) {
			newest[service] = leaf.Value.Expires
		}
	}

	if len(newest) == 0 {
		return time.Time{}
	}

	return slices.MinFunc(slices.Collect(maps.Values(newest)), time.Time.Compare)
}

// hasRejoined reports whether the node has connected from a host's address since that host was last rejected.
func hasRejoined(snapshot *state.Snapshot, contact rejection) bool {
	lease, _ := state.Leases.Get(snapshot, contact.node)
	status, _ := state.NodeStatuses.Get(snapshot, contact.node)
	address, _, err := net.SplitHostPort(status.Value.Address)

	// A deleted node's own lease lasts until the leader has cleaned up, so only a later join counts.
	return err == nil && address == contact.address && status.Value.Joined.After(contact.joined) && lease.Value.Since.After(contact.last)
}

// awaitsRegistration reports whether a readmitted host is still expected to register a service.
func awaitsRegistration(snapshot *state.Snapshot, contact rejection, service catalog.Name) bool {
	lease, _ := state.Leases.Get(snapshot, contact.node)
	settled := lease.Value.Since.After(contact.last) && time.Since(lease.Value.Since) > registrationGrace

	return !settled && !snapshot.Runs(contact.node, service)
}

// usableService returns the service of a recorded certificate, and whether other proxies still accept it.
func usableService(snapshot *state.Snapshot, key state.LeafKey, leaf state.Leaf) (catalog.Name, bool) {
	usable := leaf.ID.Kind == spiffe.KindService && time.Now().Before(leaf.Expires) && !snapshot.LeafRevoked(key, leaf)

	return catalog.Name{Namespace: leaf.ID.Namespace, Name: leaf.ID.Name}, usable
}

// countRejected adds the rejected hosts to the progress of a change, as proxies that haven't applied it.
func (s *Server) countRejected(progress []Propagation, f Fleet) {
	hosts := f.RejectedHosts()

	// If every server has just started, rejected hosts may not have tried to connect yet.
	var unheard map[catalog.Name]bool
	if !slices.ContainsFunc(f.Replies, func(reply FleetReply) bool { return !reply.Starting }) {
		unheard = orphanedServices(s.state.Snapshot(), s.started)
	}

	for i := range progress {
		service := &progress[i]
		service.Uncertain = unheard[service.Service]

		for _, host := range hosts {
			if !slices.Contains(host.Services, service.Service) {
				continue
			}

			service.Rejected = append(service.Rejected, host)

			// A host that is too old keeps its instances, so it may have been counted already.
			if host.Reason != meshpb.ReasonTooOld || !s.state.Snapshot().Runs(host.Node, service.Service) {
				service.Proxies++
				service.Offline++
			}
		}
	}
}

// orphanedServices returns the services for which a deleted or replaced host has a usable certificate from before a time.
func orphanedServices(snapshot *state.Snapshot, before time.Time) map[catalog.Name]bool {
	services := map[catalog.Name]bool{}

	for key, leaf := range state.Leaves.All(snapshot) {
		host, _ := state.HostOf(snapshot, key.Node)
		if host.Since.Equal(leaf.Value.Joined) || !leaf.Value.Signed.Before(before) {
			continue
		}

		if service, ok := usableService(snapshot, key, leaf.Value); ok {
			services[service] = true
		}
	}

	return services
}

// awaitPosition briefly waits for this server to apply a change. Until then, it may not know that one of its agents' nodes was deleted.
func (s *Server) awaitPosition(ctx context.Context, position catalog.Position) {
	ctx, cancel := context.WithTimeout(ctx, fleetTimeout/2)
	defer cancel()

	for snapshot := s.state.Snapshot(); position.After(snapshot.Position()); snapshot = s.state.Snapshot() {
		select {
		case <-s.state.Changed(snapshot):
		case <-ctx.Done():
			return
		}
	}
}
