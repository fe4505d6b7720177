package state

import (
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/traffic"
)

// gatewayLevel is the feature level of gateways.
const gatewayLevel = 4

// peerSiteLevel is the feature level of a gateway that sends to a peer mesh.
const peerSiteLevel = 5

// bodyLimitLevel is the feature level of a site's limit on request bodies.
const bodyLimitLevel = 5

// Gateways holds the ingress gateways, by service name.
var Gateways = newTable(table[catalog.Name, gateway.Gateway]{
	kind: "gateway", encode: encodeService, decode: decodeService, read: lenient[catalog.Name, gateway.Gateway],
	level: func(g gateway.Gateway) int {
		level := gatewayLevel
		if len(g.Imports()) > 0 {
			level = peerSiteLevel
		}
		for i := range g.Sites {
			level = max(level, traffic.MatchLevel(g.Sites[i].Rules), siteKeysLevel(g.Sites[i].Rules))
			if g.Sites[i].MaxBodyBytes != 0 {
				level = max(level, bodyLimitLevel)
			}
		}
		return level
	},
})
