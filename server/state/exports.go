package state

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
)

// EgressOwner is the owner of services that are created and deleted with their egress rules.
const EgressOwner = "egress"

// Exports holds the exports of services and of whole namespaces. ExportOf combines the two.
var Exports = namespacedKind[peers.Export]("export", nil)

// ExportOf returns the union of a service's export and its namespace's. The service doesn't have to exist.
func ExportOf(r Reader, service catalog.Name) peers.Export {
	own, _ := Exports.Get(r, service)
	export := own.Value

	shared, ok := Exports.Get(r, namespaceExport(service.Namespace))
	if !ok || belongsToEgress(r, service) {
		return export
	}

	export.Namespace, export.Name = service.Namespace, service.Name
	export.To = union(export.To, shared.Value.To)
	export.ListTo = union(export.ListTo, shared.Value.ListTo)
	return export
}

// Exported reports whether a peer mesh may call a service, subject to intentions.
func Exported(r Reader, service catalog.Name, peer string) bool {
	return slices.Contains(ExportOf(r, service).To, peer)
}

// Listed reports whether a peer mesh may look up a service's instances.
func Listed(r Reader, service catalog.Name, peer string) bool {
	return slices.Contains(ExportOf(r, service).ListTo, peer)
}

// HasExport reports whether ExportedServices includes a service.
func (s *Snapshot) HasExport(service catalog.Name) bool {
	if service.Name == peers.AllServices {
		return false
	}
	if _, ok := Exports.Get(s, service); ok {
		return true
	}

	_, shared := Exports.Get(s, namespaceExport(service.Namespace))
	_, declared := Services.Get(s, service)
	_, implicit := ImplicitServices.Get(s, service)
	return shared && (declared || implicit) && !belongsToEgress(s, service)
}

// ExportedServices returns the services that have an export of their own, and the existing services of exported
// namespaces, in order.
func (s *Snapshot) ExportedServices() []catalog.Name {
	var all []catalog.Name
	for name := range Exports.All(s) {
		all = append(all, s.CoveredByExport(name)...)
	}

	all = slices.DeleteFunc(all, func(name catalog.Name) bool { return !s.HasExport(name) })
	slices.SortFunc(all, catalog.Name.Compare)
	return slices.Compact(all)
}

// CoveredByExport returns the services that an export with this key can affect, whether or not the export exists.
// A service may be listed twice.
func (s *Snapshot) CoveredByExport(key catalog.Name) []catalog.Name {
	if key.Name != peers.AllServices {
		return []catalog.Name{key}
	}

	var all []catalog.Name
	for name := range tableImpl(Services).under(s, joinPath(string(Services.Kind()), key.Namespace)+"/") {
		all = append(all, name)
	}
	for name := range tableImpl(ImplicitServices).under(s, joinPath(string(ImplicitServices.Kind()), key.Namespace)+"/") {
		all = append(all, name)
	}
	return all
}

// ExportChange returns the key of the export whose effect a change may have altered.
func ExportChange(c Change) (catalog.Name, bool) {
	if service, ok := egressChanges.Key(c); ok { // a namespace's export omits the services of egress rules
		return service, true
	}
	return Exports.Key(c)
}

func namespaceExport(namespace string) catalog.Name {
	return catalog.Name{Namespace: namespace, Name: peers.AllServices}
}

// belongsToEgress reports whether a service stands for external hosts, which peer meshes must never reach.
func belongsToEgress(r Reader, service catalog.Name) bool {
	if _, hasRules := egressChanges.Get(r, service); hasRules {
		return true
	}

	record, _ := Services.Get(r, service)
	return record.Value.Owner == EgressOwner
}

func union(a, b []string) []string {
	all := slices.Concat(a, b)
	slices.Sort(all)
	return slices.Compact(all)
}
