package consulapi

import (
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
		if sameID && file.Meta[consul.MetaName] == r.Name {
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

	for _, l := range s.locals(c) {
		for _, file := range files {
			if l.service.ID == id && l.key == source.Key(file) {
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

	if err := s.host.Services().Retire(source.Key(file)); err != nil {
		return err
	}

	s.settle(c, registration{Service: consul.Service{Definition: file}}, false)

	return nil
}

// isDeregistered reports whether an instance with this metadata must be hidden from Consul's clients.
func isDeregistered(meta map[string]string) bool { return meta[consul.MetaDeregistered] != "" }
