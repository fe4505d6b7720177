package registry

import (
	"encoding/json"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
)

// Conform rewrites registrations for a server before 0.3.0, which rejects an instance that differs from its service and keeps the
// previous record, including its health. An instance that serves the default port of its service in specs is registered with that spec,
// and with the ports that they share. Other registrations are left unchanged.
func Conform(all []*meshpb.Registration, specs map[catalog.Name]catalog.Service) {
	if len(specs) == 0 {
		return
	}

	for _, r := range all {
		var instance catalog.Instance
		var defined catalog.Service
		if json.Unmarshal(r.GetInstance(), &instance) != nil || json.Unmarshal(r.GetService(), &defined) != nil {
			continue // a one-off command has no service
		}

		spec := specs[instance.Ref()]
		usual, known := spec.Port("")
		if !known || spec.Agrees(defined) == nil {
			continue
		}

		instance.Ports = sharedPorts(instance, spec)
		if slices.ContainsFunc(instance.Ports, func(p catalog.InstancePort) bool { return p.Name == usual.Name }) {
			r.Instance, _ = json.Marshal(instance) // both were decoded from JSON
			r.Service, _ = json.Marshal(spec)
		}
	}
}

// sharedPorts returns the instance's ports that callers can use with the service's name and protocol.
func sharedPorts(instance catalog.Instance, spec catalog.Service) []catalog.InstancePort {
	var shared []catalog.InstancePort
	for _, own := range instance.Ports {
		called, ok := spec.Port(own.Name)
		if ok && accepts(own.Protocol, called) {
			shared = append(shared, catalog.InstancePort{Name: own.Name, Port: own.Port, ServerName: own.ServerName})
		}
	}
	return shared
}

func accepts(own catalog.Protocol, called catalog.ServicePort) bool {
	switch {
	case own == called.Protocol, own == called.Was:
		return true
	case own.HTTP(): // every HTTP port accepts HTTP/2 from other proxies
		return called.Protocol.HTTP() && called.Protocol != catalog.ProtocolHTTP
	default:
		return own.SameTransport(called.Protocol)
	}
}
