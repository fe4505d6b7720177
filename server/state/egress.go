package state

import "github.com/meshd/meshd/catalog"

const egressLevel = 4

// Egresses are the rules for names outside the mesh, by their pattern.
var Egresses = namedKind("egress", egressLevel, func(e catalog.Egress) string { return e.Name })

// egressChanges counts the changes of each service's rules. All their writers write it and
// HasEgress reads it, so two who decide by each other's rule can't both commit.
var egressChanges = &Table[catalog.Name, uint64]{
	kind: "egress-changes", encode: encodeService, decode: decodeService, read: lenient[catalog.Name, uint64],
}

// AddEgress notes that the transaction writes a rule of the service.
func (tx *Tx) AddEgress(service catalog.Name) error {
	rec, _ := egressChanges.Get(tx, service)
	return egressChanges.Put(tx, service, rec.Value+1)
}

// RemoveEgress notes that the transaction takes a rule from its service, and reports whether it was the last.
func (tx *Tx) RemoveEgress(rule catalog.Egress) (last bool, err error) {
	if tx.HasEgress(rule.Ref(), rule.Name) {
		return false, tx.AddEgress(rule.Ref())
	}
	egressChanges.Delete(tx, rule.Ref())
	return true, nil
}

// DirectEgress returns the hosts that a service stands for, if calls to them leave from the
// caller's host. Such a service has no instances: each caller's proxy does their part.
func (s *Snapshot) DirectEgress(service catalog.Name) (hosts []string) {
	for name, rec := range Egresses.All(s) {
		if rec.Err != nil || rec.Value.Ref() != service {
			continue
		}
		if len(rec.Value.Gateways) > 0 {
			return nil
		}
		hosts = append(hosts, name)
	}
	return hosts
}

// HasEgress reports whether another rule than the excepted one names a service, with the
// transaction's writes so far. The transaction depends on the answer.
func (tx *Tx) HasEgress(service catalog.Name, except string) bool {
	egressChanges.Get(tx, service)
	names := func(e catalog.Egress) bool { return e.Name != except && e.Ref() == service }
	for _, key := range tx.tables[Egresses.kind].keys {
		if e, ok := tx.writes[key].entry.(*entry[string, catalog.Egress]); ok && names(e.Value) {
			return true
		}
	}
	for name, rec := range Egresses.All(tx) {
		if _, written := tx.writes[Egresses.Path(name)]; !written && names(rec.Value) {
			return true
		}
	}
	return false
}
