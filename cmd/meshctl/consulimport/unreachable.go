package consulimport

import (
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
)

// withoutUnreachable removes the rules that can never match from a spec. Consul accepts and ignores them, but the servers reject them.
func withoutUnreachable(spec any) any {
	switch spec := spec.(type) {
	case traffic.Route:
		spec.Rules = traffic.Reachable(spec.Rules)
		return spec
	case intentions.Intention:
		spec.Rules = intentions.WithoutBypassed(spec.Rules)
		return spec
	default:
		return spec
	}
}
