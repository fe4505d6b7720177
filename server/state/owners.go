package state

import (
	"iter"

	"github.com/meshd/meshd/catalog"
)

// ServiceOwners has a record for each service that a Nomad job has registered. It outlives the owner's instances, so that no other team
// takes over during a restart.
var ServiceOwners = newTable(table[catalog.Name, ServiceOwner]{
	kind: "service-owner", encode: encodeService, decode: decodeService, read: lenient[catalog.Name, ServiceOwner],
})

// ServiceOwner says whose jobs can run a service.
type ServiceOwner struct {
	// Namespace is as in catalog.Tenancy. It is the service's own namespace if a file or a container defines the service.
	Namespace string `json:"namespace"`
}

// RegisteredInstances is like Snapshot.InstancesOf, but includes the instances that are excluded from the mesh.
func RegisteredInstances(s *Snapshot, service catalog.Name) iter.Seq2[catalog.InstanceKey, Record[catalog.Instance]] {
	return tableImpl(Instances).under(s, joinPath(string(Instances.Kind()), service.Namespace, service.Name)+"/")
}
