package plan

import (
	"encoding/json"
	"slices"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// markStaged makes an inbound preserve its callers' addresses if an adoption stage applies to its instance.
func markStaged(b *builder, d catalog.Definition, in *proxy.Inbound) {
	if !d.Adoptable || in.Outside != nil || in.Protocol == catalog.ProtocolUDP {
		return
	}

	data, ok := b.view.Get(view.Traffic(d.Ref()), "adoption")
	if !ok && !slices.Contains(b.in.Routed, d.Ref()) {
		return
	}

	// An unreadable adoption designates no gateway, but must not make callers look like localhost.
	in.Staged = true
	in.Dialed = b.in.Dialed[in.ServerName]

	var adoption catalog.Adoption
	if json.Unmarshal(data, &adoption) != nil {
		return
	}

	for _, gateway := range adoption.GatewayNames() {
		in.AddressRelays = append(in.AddressRelays, b.identity(gateway))
	}
}
