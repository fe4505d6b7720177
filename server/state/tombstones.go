package state

import (
	"encoding/json"
	"fmt"
	"hash/crc32"
	"iter"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/acl"
)

// A Tombstone records the references that a deleted resource left behind, so that they don't apply
// to the next resource of its name. The referrers keep the bytes that users wrote. Instead, tables
// return values in which each broken reference is missing, or has an alias that no resource can have.
type Tombstone struct {
	// By is the caller that deleted the resource.
	By string `json:"by,omitempty"`
	// Services lists a deleted label's services. Intentions that restricted them continue to deny them.
	Services []string `json:"services,omitempty"`
	// TrustDomain is a deleted peer's trust domain.
	TrustDomain string `json:"trust_domain,omitempty"`
	// Referrers maps the path of each referrer to whether its reference is broken. A restored
	// reference stays listed until its referrer changes, so that Effective never returns a lower revision.
	Referrers map[string]bool `json:"referrers"`
}

// A TombstoneKey identifies a tombstone. A name has several if it was deleted several times, or had
// too many referrers for one record.
type TombstoneKey struct {
	Target
	Number int
}

// Tombstones holds the deleted resources that others still refer to.
var Tombstones = newTable(table[TombstoneKey, Tombstone]{
	kind: "tombstone", read: lenient[TombstoneKey, Tombstone],
	encode: func(k TombstoneKey) []string { return []string{string(k.Kind), k.Name, strconv.Itoa(k.Number)} },
	decode: func(s []string) (TombstoneKey, error) {
		if err := wantLen(s, 3); err != nil {
			return TombstoneKey{}, err
		}
		number, err := strconv.Atoi(s[2])
		if err != nil {
			return TombstoneKey{}, fmt.Errorf("%w: %w", errKey, err)
		}
		return TombstoneKey{Target{Kind(s[0]), s[1]}, number}, nil
	},
})

const (
	// DeletedMark is part of every alias. No new target may have it in its name.
	DeletedMark = "--deleted"
	// maxAliasStem leaves room for the mark and a number within the 63 bytes of a name.
	maxAliasStem = 44
	// maxReferrers keeps a tombstone well below the store's limit for one value.
	maxReferrers = 400
)

// alias returns a valid name that no resource has.
func alias(name string) string {
	if len(name) > maxAliasStem {
		name = fmt.Sprintf("%s%08x", name[:maxAliasStem-8], crc32.ChecksumIEEE([]byte(name)))
	}
	return name + DeletedMark
}

// labelAlias returns the name of a pseudo-label that has a deleted label's services. Number 0 denotes the broken entries of a label that still
// exists.
func labelAlias(name string, number int) string { return alias(name) + "-" + strconv.Itoa(number) }

// Bury writes tombstones that list the referrers of t.
func (tx *Tx) Bury(target Target, t Tombstone) error {
	key, all := TombstoneKey{Target: target}, t.Referrers
	for paths := range slices.Chunk(slices.Sorted(maps.Keys(all)), maxReferrers) {
		for taken := true; taken; _, taken = Tombstones.Get(tx.Peek(), key) {
			key.Number++
		}
		t.Referrers = make(map[string]bool, len(paths))
		for _, path := range paths {
			t.Referrers[path] = all[path]
		}
		if err := Tombstones.Put(tx, key, t); err != nil {
			return err
		}
	}
	return nil
}

// TombstonesOf yields the tombstones of a target.
func (s *Snapshot) TombstonesOf(target Target) iter.Seq2[TombstoneKey, Record[Tombstone]] {
	return tableImpl(Tombstones).under(s, joinPath(string(Tombstones.Kind()), string(target.Kind), target.Name)+"/")
}

// RestorePeer restores the references to a deleted peer, if the same mesh is paired under its name again.
func (tx *Tx) RestorePeer(name, trustDomain string) error {
	for key, rec := range tx.base.TombstonesOf(Target{TargetPeer, name}) {
		if t := rec.Value; t.TrustDomain == trustDomain {
			t.Referrers = maps.Clone(t.Referrers)
			for path := range t.Referrers {
				t.Referrers[path] = false
			}
			if err := Tombstones.Put(tx, key, t); err != nil {
				return err
			}
		}
	}
	return nil
}

// A Mention is one referrer's entry in a tombstone.
type Mention struct {
	TombstoneKey
	Broken   bool
	revision uint64
}

// tombstoneIndex indexes a snapshot's tombstones. It is empty in most meshes, and then adds no cost to reads.
type tombstoneIndex struct {
	// mentions is keyed by the kind and the path of a referrer.
	mentions map[Kind]map[string][]Mention
	// labels has the services of deleted labels, and damaged the labels with tombstones, by labelAlias.
	labels  map[string][]string
	damaged map[string]string
}

func indexTombstones(s *Snapshot) tombstoneIndex {
	g := tombstoneIndex{mentions: map[Kind]map[string][]Mention{}, labels: map[string][]string{}, damaged: map[string]string{}}
	for key, rec := range Tombstones.All(s) {
		if key.Kind == TargetLabel {
			g.labels[labelAlias(key.Name, key.Number)] = rec.Value.Services
		}
		for path, broken := range rec.Value.Referrers {
			kind, name, _ := strings.Cut(path, "/")
			if g.mentions[Kind(kind)] == nil {
				g.mentions[Kind(kind)] = map[string][]Mention{}
			}
			g.mentions[Kind(kind)][path] = append(g.mentions[Kind(kind)][path], Mention{key, broken, rec.Revision})
			if Kind(kind) == TargetLabel {
				g.damaged[labelAlias(name, 0)] = name
			}
		}
	}
	return g
}

// Mentions returns the entries that tombstones have for the record under a key of the store. The
// caller must not change them.
func (s *Snapshot) Mentions(path string) []Mention {
	kind, _, _ := strings.Cut(path, "/")
	return s.tombstoneIndex.mentions[Kind(kind)][path]
}

// Broken reports whether the reference from the record under path to a target is broken.
func (s *Snapshot) Broken(path string, target Target) bool {
	_, broken := brokenBy(s.Mentions(path), target)
	return broken
}

func brokenBy(mentions []Mention, target Target) (Mention, bool) {
	for _, m := range mentions {
		if m.Broken && m.Target == target {
			return m, true
		}
	}
	return Mention{}, false
}

func isBroken(m Mention) bool { return m.Broken }

// resolve returns the record of an entry, with a Value in which broken references are disabled.
func (t *table[K, V]) resolve(s *Snapshot, e *entry[K, V]) Record[V] {
	rec, byPath := e.Record, s.tombstoneIndex.mentions[t.kind]
	if byPath == nil || rec.Revision == 0 || rec.Err != nil {
		return rec
	}
	mentions := byPath[t.Path(e.key)]
	if !slices.ContainsFunc(mentions, isBroken) {
		return rec
	}
	value, _ := t.read(e.key, rec.Raw) // a private copy; these bytes have already decoded once
	i, isIntention := any(&value).(*intentions.Intention)
	renamer(func(target Target) string {
		m, broken := brokenBy(mentions, target)
		switch {
		case !broken:
			return target.Name
		case !isIntention || target.Kind == TargetProvider || !restricts(*i):
			return alias(target.Name)
		}
		// Without this intention, a wider one might allow its source more than before.
		*i = denyOf(*i, target)
		if target.Kind == TargetLabel {
			return labelAlias(target.Name, m.Number)
		}
		return target.Name
	}).walk(e.key, &value)
	dropAliases(&value)
	rec.Value = value
	return rec
}

// dropAliases removes the broken entries of specs that grant rights. A right to an alias would let a
// host get a certificate for it, which the broken intentions would then match.
func dropAliases(spec any) {
	isAlias := func(name string) bool {
		name, _, _ = strings.Cut(name, "/")
		return strings.HasSuffix(name, DeletedMark)
	}
	switch v := spec.(type) {
	case *catalog.Node:
		v.Services = slices.DeleteFunc(v.Services, isAlias)
	case *ForgottenNode:
		v.Node.Services = slices.DeleteFunc(v.Node.Services, isAlias)
	case *acl.JoinToken:
		v.Services = slices.DeleteFunc(v.Services, isAlias)
	case *catalog.JoinRule:
		if v.Services = slices.DeleteFunc(v.Services, isAlias); isAlias(v.Namespace) {
			v.Services = nil
		}
		if v.Login != nil {
			v.Login.Namespaces = slices.DeleteFunc(v.Login.Namespaces, isAlias)
			v.Login.Policies = slices.DeleteFunc(v.Login.Policies, isAlias)
		}
	case *catalog.Policy:
		v.Rules = slices.DeleteFunc(v.Rules, func(r catalog.PolicyRule) bool { return isAlias(r.Namespace) })
	case *catalog.Role:
		v.Policies = slices.DeleteFunc(v.Policies, isAlias)
	}
}

// restricts reports whether an intention denies anything.
func restricts(i intentions.Intention) bool {
	return slices.ContainsFunc(i.Phases(), func(phase intentions.Intention) bool { return !phase.AllowsAll() })
}

// denyOf returns the intention that replaces one whose source was deleted.
func denyOf(i intentions.Intention, deleted Target) intentions.Intention {
	return intentions.Intention{
		Source: i.Source, Destination: i.Destination, Action: intentions.Deny, Expires: i.End(), Mode: i.Mode, Reason: deleted.String() + " was deleted",
	}
}

func (t *table[K, V]) Effective(s *Snapshot, key K) (raw []byte, revision uint64) {
	rec, _ := t.Get(s, key)
	rec = t.effective(s, key, rec)
	return rec.Raw, rec.Revision
}

// effective makes Raw and Revision match a Value that resolve has returned.
func (t *table[K, V]) effective(s *Snapshot, key K, rec Record[V]) Record[V] {
	byPath := s.tombstoneIndex.mentions[t.kind]
	if byPath == nil || rec.Raw == nil || rec.Err != nil {
		return rec
	}
	mentions := byPath[t.Path(key)]
	for _, m := range mentions {
		rec.Revision = max(rec.Revision, m.revision)
	}
	if slices.ContainsFunc(mentions, isBroken) {
		rec.Raw, _ = json.Marshal(rec.Value)
	}
	return rec
}

// brokenEntries returns the services that dropped out of a label when their namespaces were deleted, and the revision at which that happened.
func (s *Snapshot) brokenEntries(label string) (services []string, revision uint64) {
	if s.tombstoneIndex.mentions[TargetLabel] == nil {
		return nil, 0
	}
	path := Labels.Path(label)
	written, ok := s.lookup(path).(*entry[string, intentions.Label])
	if !ok {
		return nil, 0
	}
	for _, service := range written.Value.Services {
		if namespace, _, ok := strings.Cut(service, "/"); ok && s.Broken(path, Target{TargetNamespace, namespace}) {
			services = append(services, service)
		}
	}
	return services, tableImpl(Labels).effective(s, label, written.Record).Revision
}

// residualDeny returns a deny intention for the services that dropped out of an intention's source label, if the intention restricted them.
// Dropping out of the label must not give them more access.
func (s *Snapshot) residualDeny(key intentions.Key, rec Record[intentions.Intention]) (intentions.Key, Record[intentions.Intention], bool) {
	label := key.Label()
	if label == "" || rec.Value.Source != intentions.LabelPrefix+label || !restricts(rec.Value) {
		return key, rec, false
	}
	lost, revision := s.brokenEntries(label)
	if len(lost) == 0 {
		return key, rec, false
	}
	namespace, _, _ := strings.Cut(lost[0], "/")
	key.Source = labelAlias(label, 0)
	rec.Value = denyOf(rec.Value, Target{TargetNamespace, namespace})
	rec.Value.Source, rec.Revision = key.SourceString(), max(rec.Revision, revision)
	rec.Raw, _ = json.Marshal(rec.Value)
	return key, rec, true
}

// aliasedServices returns the services of a labelAlias. It reports false for other names.
func (s *Snapshot) aliasedServices(name string) ([]string, bool) {
	if label, ok := s.tombstoneIndex.damaged[name]; ok {
		services, _ := s.brokenEntries(label)
		return services, true
	}
	services, ok := s.tombstoneIndex.labels[name]
	return services, ok
}
