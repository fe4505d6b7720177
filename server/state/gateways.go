package state

import (
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
)

// Gateways holds the ingress gateways, by service name.
var Gateways = newTable(table[catalog.Name, gateway.Gateway]{
	kind: "gateway", encode: encodeService, decode: decodeService, read: lenient[catalog.Name, gateway.Gateway],
})
