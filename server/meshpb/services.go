package meshpb

const (
	// ServicesHeader is the gRPC metadata of a Sync call that lists the host's services, as "namespace/name" separated by commas. Servers
	// don't read the messages of a rejected host, so this is how they learn which of its certificates it no longer uses.
	ServicesHeader = "mesh-services"
	// MaxServicesHeader is the maximum length of that list, in bytes. A host with a longer list omits the header.
	MaxServicesHeader = 2048
	// MoveHeader is the gRPC metadata of a Sync call from an agent that is rebalancing. The agent still has a stream to
	// another server, and keeps it if this call is refused.
	MoveHeader = "mesh-move"
)
