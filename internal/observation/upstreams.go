package observation

import "github.com/meshd/meshd/catalog"

// An UpstreamTest asks a host whether its instances of Source can send calls to Destination through the mesh.
type UpstreamTest struct {
	Source      catalog.Name `json:"source"`
	Destination catalog.Name `json:"destination"`
	// Peer is the destination's peer mesh, or empty for this mesh.
	Peer string `json:"peer,omitempty"`
}

// An UpstreamResult is the result of an UpstreamTest for one instance.
type UpstreamResult struct {
	// Missing means that the instance has no upstream for the destination, and no way to call it without one.
	Missing bool   `json:"missing,omitzero"`
	Origin  Origin `json:"origin,omitempty"`
	// Listeners are the local addresses of the instance's upstreams for the destination, if it has no other way to call.
	Listeners []string `json:"listeners,omitempty"`
}

// An Origin is the kind of place where an instance and its upstreams are defined. Newer agents may send other values.
type Origin string

// The origins.
const (
	OriginFile         Origin = "file"
	OriginLabels       Origin = "labels"
	OriginNomadConnect Origin = "nomad-connect"
	OriginNomadTags    Origin = "nomad-tags"
	OriginConsulAPI    Origin = "consul-api"
	OriginGateway      Origin = "gateway"
)
