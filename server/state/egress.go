package state

import "github.com/meshd/meshd/catalog"

const egressLevel = 4

// Egresses are the rules for names outside the mesh, by their pattern.
var Egresses = &Table[string, catalog.Egress]{
	kind: "egress", encode: encodeName, decode: decodeName,
	read:  named(func(e catalog.Egress) string { return e.Name }),
	level: func(catalog.Egress) int { return egressLevel },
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
// transaction's writes so far.
func (tx *Tx) HasEgress(service catalog.Name, except string) bool {
	names := func(e catalog.Egress) bool { return e.Name != except && e.Ref() == service }
	for _, w := range tx.writes {
		if e, ok := w.entry.(*entry[string, catalog.Egress]); ok && names(e.Value) {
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
