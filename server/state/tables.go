package state

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"encoding/json/jsontext"
	strict "encoding/json/v2"
	"errors"
	"fmt"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/acl"
)

// Singleton is the key of a table with one record.
type Singleton struct{}

// Cluster contains the cluster-wide settings, which are created on first start.
type Cluster struct {
	// TrustDomain never changes, because every certificate contains it.
	TrustDomain string `json:"trust_domain"`
	// FeatureLevel is the newest catalog.FeatureLevel that was used. Every server must know it.
	FeatureLevel int       `json:"feature_level"`
	Created      time.Time `json:"created"`
	// CreatorLevel is the catalog.FeatureLevel of the version that created the cluster, or 0 if that was 0.7.0 or older.
	CreatorLevel int `json:"creator_level,omitzero"`
}

// identityDigits is the length of a cluster's identity, in hexadecimal.
const identityDigits = 8

// ID returns a short identifier that lets users tell clusters apart. It is derived from the trust domain and creation time, so it survives
// restores and recoveries, and clusters of every version have one.
func (c Cluster) ID() string {
	sum := sha256.Sum256([]byte(c.TrustDomain + "\n" + c.Created.UTC().Format(time.RFC3339Nano)))
	return hex.EncodeToString(sum[:])[:identityDigits]
}

// NodeIdentity binds a node name to a host.
type NodeIdentity struct {
	// Keys are the hashes (ca.Hash) of the public keys whose certificates are
	// accepted as the node, the newest first.
	Keys []string `json:"keys"`
	// Since is when the host joined. It identifies the host in certificates and their records, even if a key is missing from Keys because
	// the state was restored.
	Since time.Time `json:"since"`
	// Allocation, if set, is the allocation that the node's lifetime is tied to.
	Allocation Allocation `json:"allocation,omitzero"`
	// Sponsor is the sponsor of the join token or join rule that admitted the host.
	Sponsor *acl.Sponsor `json:"sponsor,omitempty"`
	// Attested is a hash of the machine identity or host key that a join rule admitted, if it had one.
	Attested string `json:"attested,omitempty"`
	// Origin is the join rule or token that admitted the host. It is zero if that was not recorded.
	Origin Origin `json:"origin,omitzero"`
	// Grant is nil unless a join rule admitted the host, and that was recorded.
	Grant *RuleGrant `json:"grant,omitempty"`
	// Expires is when the host's last node certificate expires. See Snapshot.CertificateExpiry.
	Expires time.Time `json:"expires,omitzero"`
	// Clones are the copies of this host that the servers have rejected.
	Clones []Clone `json:"clones,omitempty"`
	// Holder is where the node's agent last connected from. Read it with HolderOf.
	Holder Holder `json:"holder,omitzero"`
}

// Allocation identifies a Nomad allocation, a Kubernetes pod or an ECS task. See OfKubernetes.
type Allocation struct {
	Cluster   string `json:"cluster"`
	Namespace string `json:"namespace"`
	ID        string `json:"id"`
}

// The tables. Records that users declare or agents register are stored as written. The servers generate the rest.
var (
	// Namespaces, by name.
	Namespaces = byName[catalog.Namespace]("namespace")
	// Nodes holds each node's permissions, by name.
	Nodes = newTable(table[string, catalog.Node]{
		kind: "node", encode: encodeName, decode: decodeName, read: lenient[string, catalog.Node], also: listedKeys,
	})
	// Services, by namespace and name.
	Services = newTable(table[catalog.Name, catalog.Service]{
		kind: "service", encode: encodeService, decode: decodeService, read: lenient[catalog.Name, catalog.Service],
	})
	// Instances, by service, node and ID. See also Snapshot.InstancesOf and
	// InstancesOn.
	Instances = newTable(table[catalog.InstanceKey, catalog.Instance]{
		kind: "instance", encode: encodeInstance, decode: decodeInstance, read: lenient[catalog.InstanceKey, catalog.Instance],
		also: func(k catalog.InstanceKey, i catalog.Instance) []string {
			return append(applicationIndex(k, i), joinPath(indexNode, k.Node, k.Service.Namespace, k.Service.Name, k.ID))
		},
	})
	// Intentions, by destination and source. See also Snapshot.IntentionsFor
	// and Policy.
	Intentions = newTable(table[intentions.Key, intentions.Intention]{
		kind: "intention", encode: encodeIntention, decode: decodeIntention, read: readIntention, level: intentionLevel,
		also: func(k intentions.Key, _ intentions.Intention) []string {
			return []string{joinPath(indexSource, k.SourceNamespace, k.Source, k.SourceTrustDomain, k.DestinationNamespace, k.Destination)}
		},
	})
	// InstanceStatuses holds the health of instances, under the instances' keys.
	InstanceStatuses = newTable(table[catalog.InstanceKey, catalog.InstanceStatus]{
		kind: "instance-status", encode: encodeInstance, decode: decodeInstance, read: lenient[catalog.InstanceKey, catalog.InstanceStatus],
	})
	// NodeStatuses holds the status that each agent reports, by node. See also Snapshot.TroubledBy.
	NodeStatuses = newTable(table[string, catalog.NodeStatus]{
		kind: "node-status", encode: encodeName, decode: decodeName, read: lenient[string, catalog.NodeStatus],
		also: func(node string, st catalog.NodeStatus) (keys []string) {
			for _, p := range st.Problems {
				if n, err := catalog.ParseName(p.Service); err == nil {
					keys = append(keys, joinPath(indexTrouble, n.Namespace, n.Name, node))
				}
				if p.Node != "" {
					keys = append(keys, joinPath(indexAbout, p.Node, node))
				}
			}
			return append(keys, advertisedKeys(node, st)...)
		},
	})
	// Leases, by node.
	Leases = byName[catalog.Lease]("lease")
	// Tokens, by acl.Hash of their secret.
	Tokens = byName[acl.Token]("token")
	// JoinTokens, by acl.Hash of their secret.
	JoinTokens = joinTokens()
	// Authorities holds the first builtin CA of a cluster, under "builtin"; see
	// Trusts. What is secret in it is wrapped under the cluster key.
	Authorities = byName[json.RawMessage]("authority")
	// Clusters has one record.
	Clusters = singleton[Cluster]("cluster")
	// NodeIdentities, by node.
	NodeIdentities = byName[NodeIdentity]("node-identity")
	// Sets, by name.
	Sets = byName[Set]("set")
	// SetMembers maps each resource to the set that it belongs to, if any. See also Snapshot.MembersOf.
	SetMembers = newTable(table[Member, Membership]{
		kind: "set-member", encode: encodeMember, decode: decodeMember, read: lenient[Member, Membership],
		also: func(m Member, v Membership) []string {
			return []string{joinPath(indexSet, append([]string{v.Set}, encodeMember(m)...)...)}
		},
	})
	// Managers maps resources to the provisioning tool that wrote them. It is only used for warnings.
	Managers = newTable(table[Member, Manager]{kind: "manager", encode: encodeMember, decode: decodeMember, read: lenient[Member, Manager]})
	// NodeDrains holds the nodes that an operator has drained. See also
	// Snapshot.Drained.
	NodeDrains = byName[Drain]("node-drain")
	// InstanceDrains holds the instances that an operator has drained.
	InstanceDrains = newTable(table[catalog.InstanceKey, Drain]{
		kind: "instance-drain", encode: encodeInstance, decode: decodeInstance, read: lenient[catalog.InstanceKey, Drain],
	})
	// IntentionEdits is the history of intentions. Update writes it. See also
	// Snapshot.NewestEdits.
	IntentionEdits = newTable(table[EditsKey, Edits]{
		kind: "intention-edits", encode: encodeEdits, decode: decodeEdits, read: lenient[EditsKey, Edits],
	})
	// Servers holds the members of the cluster, by name.
	Servers = byName[Server]("server")
	// Policies holds the access policies, by name. Built-in policies are not stored. See also Snapshot.Access.
	Policies = namedKind("policy", catalog.MinFeatureLevel, func(p catalog.Policy) string { return p.Name })
	// Roles holds lists of policies, by name.
	Roles = namedKind("role", catalog.MinFeatureLevel, func(r catalog.Role) string { return r.Name })
	// JoinRuleSponsors has the last writers of JoinRules that could not write all services.
	JoinRuleSponsors = byName[acl.Sponsor]("join-rule-sponsor")
	// JoinRules says which hosts are admitted without a join token, by name.
	JoinRules = namedKind("join-rule", catalog.MinFeatureLevel, func(r catalog.JoinRule) string { return r.Name })
)

// SentAlerts has the alerts that are open at each receiver.
var SentAlerts = byName[json.RawMessage]("sent-alerts")

// byName returns a table whose keys are names.
func byName[V any](kind Kind) Table[string, V] {
	return newTable(table[string, V]{kind: kind, encode: encodeName, decode: decodeName, read: lenient[string, V]})
}

// namedKind returns the table of a resource kind that has no namespace. level is the feature level that its records need.
func namedKind[V any](kind Kind, level int, name func(V) string) Table[string, V] {
	return newTable(table[string, V]{kind: kind, encode: encodeName, decode: decodeName, read: named(name), level: func(V) int { return level }})
}

// namespacedKind returns the table of a resource kind that is in namespaces. level returns the feature level that a spec needs,
// and may be nil. Each namespace has a quota for it: see tableQuotas.
func namespacedKind[V any](kind Kind, level func(V) int) Table[catalog.Name, V] {
	return newTable(table[catalog.Name, V]{
		kind: kind, encode: encodeService, decode: decodeService, read: lenient[catalog.Name, V], level: level, hasQuota: true,
	})
}

// tables lists all tables. A snapshot doesn't load the records of any other.
var tables = anyTables(
	Namespaces, Nodes, Services, Instances, Intentions, InstanceStatuses, SentAlerts, Labels, JWTProviders, ProviderKeys,
	Trusts, NodeAnswers, ServerAnswers, CADrills, CARequests, Leaves, Revocations, Keyrings,
	ACMEAccounts, ACMECertificates, ServedCertificates,
	Egresses, egressChanges, quotaClaims,
	OfflineInstances, Adoptions,
	Tombstones, ForeignReferences, ImplicitServices, ServiceOwners,
	Federations, FetchedBundles, JWTKeys,
	Peers, Pairings, PeerStreams, Exports, Imports,
	NodeStatuses, Leases, Tokens, JoinTokens, Authorities, Clusters, NodeIdentities,
	RevokedSecrets, RevokedProofs, ForgottenNodes, ForgetTimers, PrunedNodes, WritePauses, Silences, Acknowledgments,
	PipelineEpochs,
	WantedRanges, AddressPools, VirtualAddresses,
	Rollouts, Progresses, Shifts, Drills, Injections,
	Sets, SetMembers, Managers, NodeDrains, InstanceDrains, IntentionEdits, Servers,
	Policies, Roles, JoinRules, JoinRuleSponsors, ServicePolicies, Routes, Gateways, RouteStatuses, TrafficEdits, HoldbackEnds,
)

func tableOf(kind Kind) (anyTable, int) {
	for i, r := range tables {
		if r.Kind() == kind {
			return r, i
		}
	}
	return nil, -1
}

// LevelOf returns the feature level that every record of a table needs. It reports false for an unknown table.
func LevelOf(kind Kind) (level int, ok bool) {
	t, _ := tableOf(kind)
	if t == nil {
		return 0, false
	}
	return t.minLevel(), true
}

// lenient decodes a record that a newer member may have written. It ignores unknown fields, because the feature level prevents significant
// ones from being written too early.
func lenient[K comparable, V any](_ K, raw []byte) (V, error) {
	var v V
	if err := strict.Unmarshal(raw, &v, jsontext.AllowDuplicateNames(true)); err != nil {
		return v, fmt.Errorf("decode: %w", err)
	}
	return v, nil
}

// readIntention decodes strictly, unlike lenient. An intention with unknown fields might mean something else, so it denies, as does one stored
// under the wrong key.
func readIntention(key intentions.Key, raw []byte) (intentions.Intention, error) {
	var v intentions.Intention
	if err := strict.Unmarshal(raw, &v, strict.RejectUnknownMembers(true)); err != nil {
		return v, fmt.Errorf("decode: %w", err)
	}
	own, err := v.Key()
	if err != nil {
		return v, fmt.Errorf("decode: %w", err)
	}
	// Keys leave out the mesh's own trust domain, which a source may spell out.
	if key.SourceTrustDomain == "" {
		own.SourceTrustDomain = ""
	}
	if own != key {
		return v, fmt.Errorf("%w: the record is named %s but is stored as %s", errKey, own, key)
	}
	return v, nil
}

// named returns a strict decoder for records that grant permissions, where an unknown field might be a restriction. It also rejects a record
// stored under the wrong name.
func named[V any](name func(V) string) func(string, []byte) (V, error) {
	return func(key string, raw []byte) (V, error) {
		var v V
		if err := strict.Unmarshal(raw, &v, strict.RejectUnknownMembers(true)); err != nil {
			return v, fmt.Errorf("decode: %w", err)
		}
		if name(v) != key {
			return v, fmt.Errorf("%w: the record is named %s but is stored as %s", errKey, name(v), key)
		}
		return v, nil
	}
}

var errSegments = errors.New("wrong number of segments")

func wantLen(segments []string, n int) error {
	if len(segments) != n {
		return fmt.Errorf("%w: %w: %d, expected %d", errKey, errSegments, len(segments), n)
	}
	return nil
}

func encodeSingleton(Singleton) []string { return []string{"this"} }

func decodeSingleton(s []string) (Singleton, error) { return Singleton{}, wantLen(s, 1) }

func encodeName(name string) []string { return []string{name} }

func decodeName(s []string) (string, error) {
	if err := wantLen(s, 1); err != nil {
		return "", err
	}
	return s[0], nil
}

func encodeService(n catalog.Name) []string { return []string{n.Namespace, n.Name} }

func decodeService(s []string) (catalog.Name, error) {
	if err := wantLen(s, 2); err != nil {
		return catalog.Name{}, err
	}
	return catalog.Name{Namespace: s[0], Name: s[1]}, nil
}

func encodeInstance(k catalog.InstanceKey) []string {
	return []string{k.Service.Namespace, k.Service.Name, k.Node, k.ID}
}

func decodeInstance(s []string) (catalog.InstanceKey, error) {
	if err := wantLen(s, 4); err != nil {
		return catalog.InstanceKey{}, err
	}
	return catalog.InstanceKey{Service: catalog.Name{Namespace: s[0], Name: s[1]}, Node: s[2], ID: s[3]}, nil
}

func encodeIntention(k intentions.Key) []string {
	return []string{k.DestinationNamespace, k.Destination, k.SourceTrustDomain, k.SourceNamespace, k.Source}
}

func decodeIntention(s []string) (intentions.Key, error) {
	if err := wantLen(s, 5); err != nil {
		return intentions.Key{}, err
	}
	return intentions.Key{
		DestinationNamespace: s[0], Destination: s[1], SourceTrustDomain: s[2], SourceNamespace: s[3], Source: s[4],
	}, nil
}
