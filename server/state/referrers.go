package state

import (
	"iter"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/acl"
)

// A Referrer is a record with references to other resources, as it was written.
type Referrer struct {
	Kind Kind
	// Path is the record's key in the store, and Name is its display name.
	Path, Name string
	// Scope is the namespace and name that access to the record is checked against. Kinds
	// without a namespace have only the name.
	Scope catalog.Name
	// Targets contains no duplicates.
	Targets []Target
}

// String returns the kind and the name.
func (r Referrer) String() string { return r.Kind.Public() + " " + r.Name }

// Resource returns the kind that access policies name to allow access to the record.
func (r Referrer) Resource() string {
	if r.Kind == ServicePolicies.Kind() || r.Kind == Routes.Kind() || r.Kind == Adoptions.Kind() {
		return string(Services.Kind())
	}
	return r.Kind.Public()
}

// ForeignReferences lists, by the path of a referrer, the targets that its last writer had no write
// access to. Such a reference never prevents a change to its target.
var ForeignReferences = byName[[]Target]("foreign-references")

// referringKinds lists the tables whose specs renamer.walk knows.
func referringKinds() []Kind {
	return []Kind{
		Intentions.Kind(), Labels.Kind(), Nodes.Kind(), ForgottenNodes.Kind(), JoinTokens.Kind(), JoinRules.Kind(), Policies.Kind(), Roles.Kind(),
		Exports.Kind(), ServicePolicies.Kind(), Routes.Kind(), Gateways.Kind(), Adoptions.Kind(),
	}
}

// referring is an entry of any table.
type referring interface {
	referrer(path string) Referrer
}

func (e *entry[K, V]) referrer(path string) Referrer {
	kind, _, _ := strings.Cut(path, "/")
	r := Referrer{Kind: Kind(kind), Path: path, Targets: e.targets()}
	switch key := any(e.key).(type) {
	case intentions.Key:
		r.Name, r.Scope = key.String(), catalog.Name{Namespace: key.DestinationNamespace, Name: key.Destination}
	case catalog.Name:
		r.Name, r.Scope = key.Short(), key
	case string:
		r.Name, r.Scope.Name = key, key
	}
	if token, ok := any(&e.Value).(*acl.JoinToken); ok {
		r.Name, r.Scope.Name = token.Accessor, token.Names()
	}
	return r
}

// targets returns what the record refers to, without duplicates.
func (e *entry[K, V]) targets() (all []Target) {
	if e.Err != nil {
		return nil
	}
	renamer(func(t Target) string {
		if !slices.Contains(all, t) {
			all = append(all, t)
		}
		return t.Name
	}).walk(e.key, &e.Value)
	return all
}

// ReferrerAt returns the record under a key of the store. It reports false if there is none.
func ReferrerAt(r Reader, path string) (Referrer, bool) {
	e, ok := r.lookup(path).(referring)
	if !ok {
		return Referrer{}, false
	}
	return e.referrer(path), true
}

// Referrers yields all records that have references.
func (s *Snapshot) Referrers() iter.Seq[Referrer] {
	return func(yield func(Referrer) bool) {
		for _, kind := range referringKinds() {
			it := s.tree.Root().Iterator()
			it.SeekPrefix([]byte(kind + "/"))
			for path, value, ok := it.Next(); ok; path, value, ok = it.Next() {
				if e, is := value.(referring); is {
					if r := e.referrer(string(path)); len(r.Targets) > 0 && !yield(r) {
						return
					}
				}
			}
		}
	}
}

func referrersPrefix(target Target) string {
	return joinPath(indexTarget, string(target.Kind), target.Name) + "/"
}

// ReferrersOf yields the records that refer to a target, in the order of their paths.
func (s *Snapshot) ReferrersOf(target Target) iter.Seq[Referrer] {
	return func(yield func(Referrer) bool) {
		prefix := referrersPrefix(target)
		for key, value := range s.ascend(prefix, "") {
			if e, is := value.(referring); is && !yield(e.referrer(string(key[len(prefix):]))) {
				return
			}
		}
	}
}

// IntentionsReferringTo yields the intentions that were written with a reference to a target.
func (s *Snapshot) IntentionsReferringTo(target Target) iter.Seq2[intentions.Key, Record[intentions.Intention]] {
	return tableImpl(Intentions).under(s, referrersPrefix(target)+Intentions.Kind().prefix())
}

// ChangedReferrers returns the paths of the records that the transaction has written or deleted so
// far, of the kinds that can have references.
func (tx *Tx) ChangedReferrers() (paths []string) {
	for _, kind := range referringKinds() {
		paths = append(paths, tx.tables[kind].keys...)
	}
	return paths
}

// Exists reports whether the target's record exists.
func (t Target) Exists(r Reader) bool { return r.lookup(joinPath(string(t.Kind), t.Name)) != nil }

// DependOnIntentions makes the transaction run again if any intention changes before it commits.
// Every such change writes the next record of the history.
func (tx *Tx) DependOnIntentions() {
	next := EditsKey{Number: 1}
	for key := range tx.base.NewestEdits(IntentionEdits) {
		next.Number = key.Number + 1
		break
	}
	IntentionEdits.Get(tx, next)
}
