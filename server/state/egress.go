package state

import (
	"iter"

	"github.com/meshd/meshd/catalog"
)

// Egresses are the rules for names outside the mesh, by their pattern.
var Egresses = newTable(table[string, catalog.Egress]{
	kind: "egress", encode: encodeName, decode: decodeName, read: named(func(e catalog.Egress) string { return e.Name }),
	also: func(name string, e catalog.Egress) []string {
		return []string{joinPath(indexEgress, e.Ref().Namespace, e.Ref().Name, name)}
	},
})

// EgressesOf yields the readable egress rules of a service, sorted by name.
func (s *Snapshot) EgressesOf(service catalog.Name) iter.Seq2[string, Record[catalog.Egress]] {
	return tableImpl(Egresses).under(s, joinPath(indexEgress, service.Namespace, service.Name)+"/")
}

// egressChanges counts the changes to each service's egress rules. Every writer updates it and HasEgress reads it, so two transactions that
// depend on each other's rules can't both commit.
var egressChanges = newTable(table[catalog.Name, uint64]{
	kind: "egress-changes", encode: encodeService, decode: decodeService, read: lenient[catalog.Name, uint64],
})

// AddEgress notes that the transaction writes a rule of the service.
func (tx *Tx) AddEgress(service catalog.Name) error {
	rec, _ := egressChanges.Get(tx, service)
	return egressChanges.Put(tx, service, rec.Value+1)
}

// RemoveEgress notes that the transaction removes a rule from its service, and reports whether it was the last one.
func (tx *Tx) RemoveEgress(rule catalog.Egress) (last bool, err error) {
	if tx.HasEgress(rule.Ref(), rule.Name) {
		return false, tx.AddEgress(rule.Ref())
	}
	egressChanges.Delete(tx, rule.Ref())
	return true, nil
}

// DirectEgress returns the external hosts that a service represents, if calls to them leave directly from the caller's host. Such a service
// has no instances: each caller's proxy takes their role.
func (s *Snapshot) DirectEgress(service catalog.Name) (hosts []string) {
	for name, rec := range s.EgressesOf(service) {
		if len(rec.Value.Gateways) > 0 {
			return nil
		}
		hosts = append(hosts, name)
	}
	return hosts
}

// HasEgress reports whether any rule other than except refers to the service, including the transaction's pending writes. The transaction
// depends on the result.
func (tx *Tx) HasEgress(service catalog.Name, except string) bool {
	egressChanges.Get(tx, service)
	names := func(e catalog.Egress) bool { return e.Name != except && e.Ref() == service }
	for _, key := range tx.tables[Egresses.Kind()].keys {
		if e, ok := tx.writes[key].entry.(*entry[string, catalog.Egress]); ok && names(e.Value) {
			return true
		}
	}
	for name, rec := range tx.base.EgressesOf(service) {
		if _, written := tx.writes[Egresses.Path(name)]; !written && names(rec.Value) {
			return true
		}
	}
	return false
}
