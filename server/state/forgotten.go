package state

import (
	"maps"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
)

// Origin records the join rule or join token that admitted a host, and the settings that it had at the time.
type Origin struct {
	// Either Rule is the name of a join rule, or Token is the accessor of a join token.
	Rule  string `json:"rule,omitempty"`
	Token string `json:"token,omitempty"`
	// Created means that a join created the node's record. Otherwise a user did, and the servers never delete or reset it.
	Created bool `json:"created,omitempty"`
	// ForgetAfter, unless zero, makes the node ephemeral.
	ForgetAfter catalog.Duration `json:"forget_after,omitzero"`
}

// Same reports whether both hosts were admitted by the same rule or token. It is false if that is unknown.
func (o Origin) Same(other Origin) bool {
	return o.Rule+o.Token != "" && o.Rule == other.Rule && o.Token == other.Token
}

// String returns the rule or token as it appears in the audit log.
func (o Origin) String() string {
	if o.Rule != "" {
		return "join-rule:" + o.Rule
	}
	return "join-token:" + o.Token
}

// A ForgottenNode is the tombstone of an ephemeral node. It holds what is needed to restore the node if its host reconnects, or to revoke
// that host. See server/internal/enroll/DESIGN.md.
type ForgottenNode struct {
	// Node is the deleted record. It is zero if the record was kept, because a user manages it.
	Node     catalog.Node       `json:"node,omitzero"`
	Identity NodeIdentity       `json:"identity"`
	Status   catalog.NodeStatus `json:"status"`
	// A host that was drained before a reboot must still be drained after it.
	Drain          *Drain          `json:"drain,omitempty"`
	InstanceDrains []InstanceDrain `json:"instance_drains,omitempty"`
	// Time is when the node was forgotten, and Until is when its certificate expires.
	Time  time.Time `json:"time"`
	Until time.Time `json:"until"`
	// MayServeUntil is what Snapshot.MayServeUntil returned when the node was forgotten.
	MayServeUntil time.Time `json:"may_serve_until,omitzero"`
}

// InstanceDrain is the drain of one instance of a forgotten node.
type InstanceDrain struct {
	Namespace string `json:"namespace"`
	Service   string `json:"service"`
	ID        string `json:"id"`
	Drain     Drain  `json:"drain"`
}

// A ForgetTimer is the leader's checkpoint of how long an ephemeral node has been absent, not counting pauses. It is a duration rather than
// a deadline, so neither a period without a leader nor clock skew between servers can make it expire early.
type ForgetTimer struct {
	// Joined and Epoch identify the absence, by NodeIdentity.Since and the node's last lease.
	Joined  time.Time        `json:"joined"`
	Epoch   uint64           `json:"epoch"`
	Elapsed catalog.Duration `json:"elapsed"`
}

// These tables are keyed by node.
var (
	ForgottenNodes = byName[ForgottenNode]("forgotten-node")
	ForgetTimers   = byName[ForgetTimer]("forget-timer")
)

// These limits keep the transactions of one node within store.MaxKeys.
const (
	maxInstanceDrains  = 16
	maxDroppedMentions = 8
)

// HostOf returns the identity of the host that owns a node name, even if the node is forgotten.
func HostOf(r Reader, node string) (NodeIdentity, bool) {
	if identity, ok := NodeIdentities.Get(r, node); ok {
		return identity.Value, true
	}
	forgotten, ok := ForgottenNodes.Get(r, node)
	return forgotten.Value.Identity, ok
}

// Forgotten reports whether a node is forgotten and its host can still rejoin.
func (s *Snapshot) Forgotten(node string) bool {
	return s.Has(ForgottenNodes.Path(node)) && !s.Has(NodeIdentities.Path(node))
}

// CertificateExpiry returns when the last node certificate of a node's current host expires, or zero if that is unknown.
func (s *Snapshot) CertificateExpiry(node string) time.Time {
	identity, _ := NodeIdentities.Get(s, node)
	last := identity.Value.Expires
	for _, rec := range s.LeavesOf(node) {
		if l := rec.Value; l.ID.Kind == spiffe.KindNode && l.Joined.Equal(identity.Value.Since) && l.Expires.After(last) {
			last = l.Expires
		}
	}
	return last
}

// MayServeUntil returns when the last service certificate of a stale node's host expires. Until then, the host may be serving on the other side
// of a partition. It is zero if the node is not stale.
func (s *Snapshot) MayServeUntil(node string) time.Time {
	var last time.Time
	if lease, _ := Leases.Get(s, node); !lease.Value.Lost {
		return last
	}
	identity, _ := NodeIdentities.Get(s, node)
	for _, rec := range s.LeavesOf(node) {
		if l := rec.Value; l.ID.Kind != spiffe.KindNode && l.Joined.Equal(identity.Value.Since) && l.Expires.After(last) {
			last = l.Expires
		}
	}
	return last
}

// JoinCreated reports whether a node's record belongs to its host rather than to a user, so that the servers may delete or reset it.
func JoinCreated(r Reader, node string) bool {
	identity, _ := NodeIdentities.Get(r, node)
	_, inSet := SetMembers.Get(r, Member{Kind: string(Nodes.Kind()), Name: node})
	return identity.Value.Origin.Created && !inSet
}

// ForgetNode removes an ephemeral node, except for its instances. It leaves a tombstone unless the node is revoked. A record that a user
// manages is kept.
func (tx *Tx) ForgetNode(name string, now time.Time) error {
	node, _ := Nodes.Get(tx, name)
	f := tx.newForgottenNode(name, now)
	revoked := NodeRevoked(tx, name)
	if JoinCreated(tx, name) {
		f.Node = node.Value
		Nodes.Delete(tx, name)
		if err := tx.dropMentions(Nodes.Path(name)); err != nil {
			return err
		}
	}
	f.Drain, f.InstanceDrains = tx.RemoveDrains(name)
	NodeIdentities.Delete(tx, name)
	NodeStatuses.Delete(tx, name)
	NodeAnswers.Delete(tx, name)
	Leases.Delete(tx, name)
	ForgetTimers.Delete(tx, name)
	if revoked {
		return nil // the revocation keeps the name closed
	}
	return ForgottenNodes.Put(tx, name, f)
}

// newForgottenNode returns the tombstone of a node's current host, without the node's record and drains.
func (tx *Tx) newForgottenNode(name string, now time.Time) ForgottenNode {
	identity, _ := NodeIdentities.Get(tx, name)
	status, _ := NodeStatuses.Get(tx, name)

	tombstone := ForgottenNode{
		Identity:      identity.Value,
		Status:        catalog.NodeStatus{Version: status.Value.Version, FeatureLevel: status.Value.FeatureLevel, Joined: status.Value.Joined},
		Time:          now.UTC(),
		Until:         tx.base.CertificateExpiry(name),
		MayServeUntil: tx.base.MayServeUntil(name),
	}
	if tombstone.Until.IsZero() {
		tombstone.Until = tombstone.Time.Add(ca.MaxTTL)
	}

	return tombstone
}

// RestoreNode undoes ForgetNode. The caller must have checked that the tombstone's host is the one that asks. It reports false, and changes
// nothing, if the node is not forgotten, or was revoked or deleted since.
func (tx *Tx) RestoreNode(name string) (bool, error) {
	rec, forgotten := ForgottenNodes.Get(tx, name)
	f := rec.Value
	_, taken := NodeIdentities.Get(tx, name)
	_, declared := Nodes.Get(tx, name)
	if !forgotten || rec.Err != nil || taken || NodeRevoked(tx, name) || !declared && f.Node.Name != name {
		return false, nil //nolint:nilerr // an unreadable record restores nothing
	}
	if declared {
		f.Identity.Origin.Created = false
	} else if err := Nodes.Put(tx, name, f.Node); err != nil {
		return false, err
	}
	if f.Drain != nil {
		if err := NodeDrains.Put(tx, name, *f.Drain); err != nil {
			return false, err
		}
	}
	for _, d := range f.InstanceDrains {
		key := catalog.InstanceKey{Service: catalog.Name{Namespace: d.Namespace, Name: d.Service}, Node: name, ID: d.ID}
		if err := InstanceDrains.Put(tx, key, d.Drain); err != nil {
			return false, err
		}
	}
	if err := NodeIdentities.Put(tx, name, f.Identity); err != nil {
		return false, err
	}
	if err := NodeStatuses.Put(tx, name, f.Status); err != nil {
		return false, err
	}
	_, err := tx.DeleteForgotten(name)
	return true, err
}

// DeleteForgotten deletes a forgotten node's tombstone, so that its host can't rejoin. It reports whether there was one.
func (tx *Tx) DeleteForgotten(name string) (bool, error) {
	if _, ok := ForgottenNodes.Get(tx, name); !ok {
		return false, nil
	}
	ForgottenNodes.Delete(tx, name)
	return true, tx.dropMentions(ForgottenNodes.Path(name))
}

// RemoveDrains deletes and returns the drains of a node and of its instances. Beyond maxInstanceDrains, they are left in place.
func (tx *Tx) RemoveDrains(node string) (ofNode *Drain, ofInstances []InstanceDrain) {
	if drain, ok := NodeDrains.Get(tx, node); ok {
		ofNode = &drain.Value
		NodeDrains.Delete(tx, node)
	}
	for key, rec := range InstanceDrains.All(tx) {
		if key.Node == node && len(ofInstances) < maxInstanceDrains {
			ofInstances = append(ofInstances, InstanceDrain{Namespace: key.Service.Namespace, Service: key.Service.Name, ID: key.ID, Drain: rec.Value})
			InstanceDrains.Delete(tx, key)
		}
	}
	return ofNode, ofInstances
}

// dropMentions removes a deleted record from the tombstones of the resources that it referred to. Otherwise the next node with the same
// name would inherit its broken references.
func (tx *Tx) dropMentions(path string) error {
	mentions := tx.base.Mentions(path)
	for _, m := range mentions[:min(len(mentions), maxDroppedMentions)] {
		rec, ok := Tombstones.Get(tx, m.TombstoneKey)
		if !ok {
			continue
		}
		t := rec.Value
		t.Referrers = maps.Clone(t.Referrers)
		if delete(t.Referrers, path); len(t.Referrers) == 0 {
			Tombstones.Delete(tx, m.TombstoneKey)
		} else if err := Tombstones.Put(tx, m.TombstoneKey, t); err != nil {
			return err
		}
	}
	return nil
}
