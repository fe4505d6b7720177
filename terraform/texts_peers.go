package terraform

// peerTexts is the part of texts for peers and exports.
func peerTexts() map[string]string {
	return map[string]string{
		"peer":              "Another mesh. `mesh_peer_token` and `mesh_peer_join` pair the two. Destroying it ends the peering in both.",
		"peer.name":         "What this mesh calls the other one.",
		"peer.trust_domain": "The only trust domain that may become this peer. By default, the one that uses the token.",
		"peer.gateway":      "The service of this mesh whose instances are the mesh gateways, by default `mesh-gateway`.",
		"peer.direct":       "The address ranges in which the peer's hosts are reached without gateways.",
		"peer.advertise":    "Each `HOST:PORT` under which the peer reaches the servers of this mesh. By default, their own addresses.",
		"peer.servers":      "Each `HOST:PORT` of the peer's servers. By default, those that it advertises.",

		"export":           "Shows a service to peers. Intentions decide which of their services may call it.",
		"export.namespace": "The namespace of the service, by default `default`.",
		"export.name":      "The name of the service.",
		"export.to":        "The names of the peers.",
	}
}
