package gateway

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

// Review checks a valid gateway against the services that it references, and returns the problems. Those services have other
// owners, so none of the problems is a reason to reject the gateway.
func (g Gateway) Review(lookup func(catalog.Name) traffic.Specs) []*catalog.FieldError {
	var p catalog.Problems
	for i := range g.Sites {
		s, own := &g.Sites[i], catalog.ServicePort{Name: catalog.DefaultPort, Protocol: catalog.ProtocolTCP}
		if slices.ContainsFunc(g.Listeners, func(l Listener) bool { return s.On(&l) && l.Protocol.IsHTTP() }) {
			own.Protocol = catalog.ProtocolHTTP
		}
		// The site is reviewed as the route of a service with that one port.
		found := traffic.Route{Namespace: g.Namespace, Name: g.Name, Rules: withoutPeers(s.AllRules())}.Review(func(name catalog.Name) traffic.Specs {
			if name == g.Ref() {
				return traffic.Specs{Service: catalog.Service{Name: g.Name, Ports: []catalog.ServicePort{own}}}
			}
			specs := lookup(name)
			specs.Service.Ports = slices.Clone(specs.Service.Ports)
			for n, port := range specs.Service.Ports {
				if port.Protocol.OrAuto() == catalog.ProtocolAuto { // accepts either protocol
					specs.Service.Ports[n].Protocol = own.Protocol
				}
			}
			return specs
		})
		for _, f := range slices.Concat(found.Errors, found.Warnings) {
			// That port is synthetic, so naming it would confuse the reader.
			f.Problem = strings.Replace(f.Problem, "port "+own.Name+" of "+g.Ref().Short()+" is ", "the site's protocol is ", 1)
			switch last := index("rules", len(s.Rules)); {
			case f.Field == last: // the catch-all rule may be unreachable, but other rules can inherit its service
			case strings.HasPrefix(f.Field, last):
				p.Add(index("sites", i)+".service", "%s", f.Problem)
			default:
				p.Under(index("sites", i), f)
			}
		}
	}
	return catalog.FieldErrors(p.Err())
}
