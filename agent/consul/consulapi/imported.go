package consulapi

import (
	"cmp"
	"errors"
	"slices"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// useImportedName gives a registration the mesh name of the imported service that it replaces. If several Consul names
// have the same form in the mesh, the importer adds suffixes, and the imported intentions refer to those names.
func useImportedName(s *Server, r *registration) {
	own := &r.Definition

	for _, file := range s.host.Services().Snapshot().Replaceable {
		sameID := file.Ref().Namespace == own.Ref().Namespace && file.InstanceID() == own.InstanceID()
		if sameID && !r.Sidecar && file.Meta[consul.MetaApplication] == r.Name { // its sidecar was registered separately
			r.Destination = cmp.Or(file.Meta[consul.MetaName], file.Name)
			own.Meta = consul.FitMeta(map[string]string{consul.MetaApplication: r.Name, consul.MetaName: r.Destination}, own.Meta)
			own.Name, own.ID = file.Name, file.ID
			return
		}

		if sameID && file.Meta[consul.MetaName] == r.ServedName() {
			own.Name, own.ID = file.Name, file.ID
			return
		}
	}
}

// findImported returns the replaceable service with a Consul ID, if the caller can read it and its file still applies.
func findImported(s *Server, c *call, id string) (catalog.Definition, bool) {
	files := s.host.Services().Snapshot().Replaceable
	if _, registered := s.registered()[registrationKey(c.namespace(), id)]; registered || len(files) == 0 {
		return catalog.Definition{}, false
	}

	for _, l := range localsWithID(s, c, id) {
		for _, file := range files {
			if file.Ref() == l.ref && source.Key(file) == l.key {
				return file, true
			}
		}
	}

	return catalog.Definition{}, false
}

// deregisterImported removes a replaceable service whose application last registered with Consul, before the move.
func deregisterImported(s *Server, c *call, file catalog.Definition) error {
	if err := c.who.owns(file.Ref()); err != nil {
		return err
	}

	services, key := s.host.Services(), source.Key(file)
	if err := errors.Join(services.Retire(key), services.ResetMaintenance(key)); err != nil {
		return err
	}

	s.settle(c, registration{Service: consul.Service{Definition: file}}, false)

	return nil
}

// deregisterUnknown records the deregistration of an ID that this host doesn't list, because its file may not have been
// copied yet. The caller still gets Consul's response for an unknown ID.
func deregisterUnknown(s *Server, c *call, id string) error {
	_, registered := s.registered()[registrationKey(c.namespace(), id)]
	if registered || isNomadID(id) {
		return nil
	}

	return s.host.Services().RetireID(id, deregistrationScope(c))
}

// recordDeregistration keeps a file that arrives later from reviving a registration that was just removed.
func recordDeregistration(s *Server, gone registration, scope source.Scope) error {
	if isNomadID(gone.ID) { // the importer writes no files for these
		return nil
	}

	services := s.host.Services()

	return errors.Join(services.RetireID(gone.ID, scope), services.ResetMaintenance(source.Key(gone.Definition)))
}

// deregistrationScope returns the services in the request's namespace that the caller owns. Where two patterns overlap,
// one covers the other, so the patterns that the caller owns entirely are all that it owns.
func deregistrationScope(c *call) source.Scope {
	scope := source.Scope{Namespace: c.namespace()}

	rights := c.who.rights.Load()
	if rights == nil {
		return scope
	}

	for _, rule := range rights.Rules {
		if c.who.owns(catalog.Name{Namespace: scope.Namespace, Name: rule.Name}) == nil {
			scope.Names = append(scope.Names, rule.Name)
		}
	}

	slices.Sort(scope.Names)
	scope.Names = slices.Compact(scope.Names)

	return scope
}

// isDeregistered reports whether an instance with this metadata must be hidden from Consul's clients.
func isDeregistered(meta map[string]string) bool { return meta[consul.MetaDeregistered] != "" }
