package state

import (
	"crypto/sha256"
	"encoding/json"
	"iter"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/server/pki/rotation"
)

// LeafKey names a key that was certified for a node or one of its services.
type LeafKey struct {
	Node string
	Key  ca.Hash
}

// Leaf records an issued certificate. It is needed because a service's certificate does not identify its host, and an external
// CA would not include that information.
type Leaf struct {
	ID      spiffe.ID `json:"id"`
	Serial  string    `json:"serial"`
	Signed  time.Time `json:"signed"`
	Expires time.Time `json:"expires"`
	// Joined is NodeIdentity.Since. It distinguishes hosts that have used the same node name.
	Joined time.Time `json:"joined"`
	// Reissued says that the key has an earlier certificate too, whose ID and serial number are no longer on record.
	Reissued bool `json:"reissued,omitzero"`
	// Root is the key of the root that the leaf was issued under. It is zero if a 0.7.0 server recorded the leaf.
	Root ca.Hash `json:"root,omitzero"`
}

// Revocation revokes the leaf certificate with its key. With the zero Key, it revokes hosts and all their leaves, including leaves recorded
// later.
type Revocation struct {
	Joined []time.Time `json:"joined,omitempty"` // identifies the hosts; see Leaf
	Time   time.Time   `json:"time"`
	By     string      `json:"by"`
	Reason string      `json:"reason,omitempty"`
	// Readmitted says that an operator has since admitted another host under the name.
	Readmitted bool `json:"readmitted,omitempty"`
	// NodeDeleted says that the leaf was revoked because its node was deleted.
	NodeDeleted bool `json:"node_deleted,omitzero"`
}

// Covers reports whether the host that joined at a time is revoked.
func (r Revocation) Covers(joined time.Time) bool { return slices.ContainsFunc(r.Joined, joined.Equal) }

// CADrill is a dry run of a root rotation: members acknowledge a no-op step, and servers test signing with Next.
type CADrill struct {
	Step    string             `json:"step"`
	Started time.Time          `json:"started"`
	Next    rotation.Authority `json:"next"`
}

// The CA's tables. Their kinds sort after "cluster", so a restore already knows which cluster they belong to.
var (
	// Trusts replaces Authorities once a cluster has more than its initial built-in CA.
	Trusts = singleton[rotation.Trust]("trust")
	// NodeAnswers and ServerAnswers record each member's progress on a rotation step, by name.
	NodeAnswers   = byName[rotation.Answer]("trust-node")
	ServerAnswers = byName[rotation.Answer]("trust-server")
	// CADrills has a record while a dry run is in progress.
	CADrills = singleton[CADrill]("trust-drill")
	// CARequests holds the intermediate CA that is waiting for its certificate. Its key is wrapped.
	CARequests = singleton[json.RawMessage]("trust-request")
	// Leaves records the certificates issued to hosts, until some time after they expire.
	Leaves = byLeaf[Leaf]("leaf")
	// Revocations are kept as long as the leaves that they revoke. A node's revocation is kept until another host is admitted under its name.
	Revocations = byLeaf[Revocation]("revocation")
)

func singleton[V any](kind Kind) Table[Singleton, V] {
	return newTable(table[Singleton, V]{kind: kind, encode: encodeSingleton, decode: decodeSingleton, read: lenient[Singleton, V]})
}

func byLeaf[V any](kind Kind) Table[LeafKey, V] {
	return newTable(table[LeafKey, V]{
		kind: kind, read: lenient[LeafKey, V],
		encode: func(k LeafKey) []string { return []string{k.Node, k.Key.String()} },
		decode: func(s []string) (LeafKey, error) {
			if err := wantLen(s, 2); err != nil {
				return LeafKey{}, err
			}
			key, err := ca.ParseHash(s[1])
			return LeafKey{s[0], key}, err
		},
	})
}

// LeavesOf yields the leaves that were signed for a node.
func (s *Snapshot) LeavesOf(node string) iter.Seq2[LeafKey, Record[Leaf]] {
	return tableImpl(Leaves).under(s, joinPath(string(Leaves.Kind()), node)+"/")
}

// RevokedBy returns the recorded leaves that the revocation under a key covers.
func (s *Snapshot) RevokedBy(key LeafKey, r Revocation) (keys ca.Keys) {
	if _, ok := Leaves.Get(s, key); ok {
		return ca.Keys{key.Key}
	}
	for k, leaf := range s.LeavesOf(key.Node) {
		if r.Covers(leaf.Value.Joined) {
			keys = append(keys, k.Key)
		}
	}
	return keys
}

// LeafRevoked reports whether a recorded leaf is revoked, by itself or with its host.
func (s *Snapshot) LeafRevoked(key LeafKey, leaf Leaf) bool {
	return s.Has(Revocations.Path(key)) || s.HostRevoked(key.Node, leaf.Joined)
}

// RevokedKeys returns all keys that verifiers must refuse. The keys of deleted nodes come last, so that they never
// displace an operator's revocation from a truncated list.
func (s *Snapshot) RevokedKeys() ca.Keys {
	trust, _ := Trusts.Get(s, Singleton{})
	keys := trust.Value.Withdrawn()

	var deleted ca.Keys

	for key, r := range Revocations.All(s) {
		if r.Value.NodeDeleted {
			deleted = append(deleted, s.RevokedBy(key, r.Value)...)
		} else {
			keys = append(keys, s.RevokedBy(key, r.Value)...)
		}
	}

	return append(keys, deleted...)
}

// NodeRevoked reports whether a node was revoked, and no host has joined under its name since.
func NodeRevoked(r Reader, node string) bool {
	// The transaction needn't depend on this record, because a revocation also writes the identity, or deletes the forgotten node.
	revocation, ok := Revocations.Get(r.snapshot(), LeafKey{Node: node})
	if !ok {
		return false
	}
	host, joined := HostOf(r, node)
	return !joined || revocation.Err != nil || revocation.Value.Covers(host.Since)
}

// TakeoverKey returns the key of the revocation that covers the hosts from which a name was taken over. It differs from the key of an
// operator's revocation, which also closes the name.
func TakeoverKey(node string) LeafKey {
	return LeafKey{Node: node, Key: ca.Hash(sha256.Sum256([]byte("meshd takeover")))}
}

// TakenOver reports whether a takeover has revoked the host that joined under a node's name at the given time.
func (s *Snapshot) TakenOver(node string, joined time.Time) bool {
	revocation, _ := Revocations.Get(s, TakeoverKey(node))
	return revocation.Value.Covers(joined)
}

// CAStep returns the step that a rotation or dry run requires of the members, without Step.Roots.
func (s *Snapshot) CAStep() ca.Step {
	if trust, _ := Trusts.Get(s, Singleton{}); trust.Value.Rotation.Running() {
		return trust.Value.Step()
	}
	drill, _ := CADrills.Get(s, Singleton{})
	return ca.Step{ID: drill.Value.Step}
}

// Has reports whether there is a record under a key of the store.
func (s *Snapshot) Has(path string) bool { return s.lookup(path) != nil }
