package terraform

// peerTexts returns the descriptions for peer meshes and service exports.
func peerTexts() map[string]string {
	return map[string]string{
		"peer":               "Manages a peer mesh. Use `mesh_peer_token` and `mesh_peer_join` to establish the peering. Destroying this resource removes the peering from both meshes.",
		"peer.name":          "The local name for the peer mesh.",
		"peer.trust_domain":  "The trust domain that the peer mesh must have. By default, any mesh that presents the peering token is accepted.",
		"peer.gateway":       "The local service whose instances act as mesh gateways. Defaults to `mesh-gateway`.",
		"peer.direct":        "The IP ranges in which the peer mesh's hosts can be reached directly, without mesh gateways.",
		"peer.advertise":     "The `HOST:PORT` addresses that the peer mesh uses to reach this mesh's servers. Defaults to the servers' own addresses.",
		"peer.servers":       "The `HOST:PORT` addresses of the peer mesh's servers. Defaults to the addresses it advertises.",
		"peer.datacenter":    "Whether the peer mesh is the Consul datacenter of the same name.",
		"peer.listed_ranges": "The IP ranges in which the datacenter may list its applications. Instances at other addresses are left out.",

		"export":           "Manages a service export, which makes a service discoverable in peer meshes. Intentions still control which of their services can call it.",
		"export.namespace": "The namespace of the service. Defaults to `default`.",
		"export.name":      "The name of the service, or `*` for every current and future service of the namespace.",
		"export.to":        "The names of the peer meshes to export the service to.",
		"export.list_to":   "The names of the datacenters that can look up the service through Consul's API and DNS names. This grants no calls.",
	}
}
