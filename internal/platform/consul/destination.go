package consul

import "cmp"

// ServedName returns the name, in Consul's spelling, under which the service receives and makes mesh calls.
func (s *Service) ServedName() string { return cmp.Or(s.Destination, s.Name) }

// readDestination makes the service an instance of its sidecar's destination, whose identity the sidecar has.
func (s *Service) readDestination(proxy Object, name Namer) {
	const field = "DestinationServiceName"

	destination := cmp.Or(proxy.Text(field), s.Name)
	if destination == s.ServedName() {
		return
	}

	if s.Sidecar {
		proxy.Differ(field, Difference{
			Kind: "second-sidecar", Subject: s.ID + "/" + destination,
			Text:   "another sidecar already serves this instance as " + s.ServedName() + ", and an instance has one identity",
			Remedy: "add a service file for " + destination + ", and move this sidecar's upstreams to it",
			Unsafe: true,
		})

		return
	}

	d := &s.Definition
	d.Name = name(d.Namespace, destination).Name

	d.ID = ""
	if s.ID != d.Name {
		d.ID = InstanceID(s.ID)
	}

	s.Destination = destination
}
