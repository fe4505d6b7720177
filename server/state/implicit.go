package state

import (
	"time"

	"github.com/meshd/meshd/catalog"
)

// ImplicitServices has a record for each service that only its instances have created. The record outlives the service, so that a
// redeployment finds the same ports.
var ImplicitServices = newTable(table[catalog.Name, ImplicitService]{
	kind: "implicit-service", encode: encodeService, decode: decodeService, read: lenient[catalog.Name, ImplicitService],
})

// ImplicitService is what the servers remember about a service that no user has declared.
type ImplicitService struct {
	// Spec is the service as the servers last wrote it. If the stored service differs, a user has declared it.
	Spec catalog.Service `json:"spec"`
	// Retired holds the HTTP ports that the service no longer has, so that a host can't bring one back without HTTP.
	Retired []catalog.ServicePort `json:"retired,omitempty"`
	// Removed is when the service was removed for lack of instances. It is zero while the service exists.
	Removed time.Time `json:"removed,omitzero"`
}
