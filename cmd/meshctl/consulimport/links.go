package consulimport

import (
	"cmp"
	"path"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/platform/consul"
)

// links converts the terminating gateways. The mesh needs none to reach their services, but would call them in plaintext.
func (t *translator) links() {
	for _, gateway := range sortedNames(t.entries[api.TerminatingGateway]) {
		for _, link := range t.entries[api.TerminatingGateway][gateway].Objects("Services") {
			name := t.name(cmp.Or(link.Text("Namespace"), gateway.Namespace), link.Text("Name"))
			link.Differ("", consul.Difference{
				Kind: "terminating-gateway", Text: "calls to " + name.Short() + " go through the host that defines it",
				Remedy: `if none does, define it with external = "HOST", or sync it with catalog "consul"`,
			})
			switch {
			case link.Text("CAFile") == "":
			case name.Name == "*":
				link.DropUnsafe("CAFile", "calls would be sent in plaintext: set tls_origination in the service_policy of each service")
			default:
				t.originateTLS(name, link)
			}
		}
	}
}

func (t *translator) originateTLS(name catalog.Name, link consul.Object) {
	t.editPolicy(name, func(p *traffic.ServicePolicy) {
		p.TLSOrigination = &catalog.ExternalTLS{ServerName: link.Text("SNI"), CAFile: path.Join("/", link.Text("CAFile"))}
		if err := p.Validate(); err != nil {
			link.Fail("", "cannot be converted to a service_policy: %s", oneLine(err.Error()))
		}
		link.Change("CAFile", "%s must exist on the hosts that define %s", p.TLSOrigination.CAFile, name.Short())
	})
}
