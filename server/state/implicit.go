package state

import (
	"time"

	"github.com/meshd/meshd/catalog"
)

// ImplicitServices has a record for each service that only its instances have created. The record outlives the service, so that a
// redeployment finds the same ports. It needs no feature level: an older server treats every service as declared.
var ImplicitServices = newTable(table[catalog.Name, ImplicitService]{
	kind: "implicit-service", encode: encodeService, decode: decodeService, read: lenient[catalog.Name, ImplicitService],
})

// ImplicitService is what the servers remember about a service that no user has declared.
type ImplicitService struct {
	// Spec is the service as the servers last wrote it. If the stored service differs, a user has written it through an older server.
	Spec catalog.Service `json:"spec"`
	// Retired holds the HTTP ports that the service no longer has, so that a host can't bring one back without HTTP.
	Retired []catalog.ServicePort `json:"retired,omitempty"`
	// Removed is when the service was removed for lack of instances. It is zero while the service exists.
	Removed time.Time `json:"removed,omitzero"`
}

// NeedLevelOf raises the cluster's feature level as if the transaction wrote the service. The error wraps ErrFeatureLevel.
func (tx *Tx) NeedLevelOf(s catalog.Service) error {
	return tableImpl(Services).allowLevel(tx, s.Ref(), s)
}

// ServerBelow returns the name of a server that doesn't support a feature level, or "" if all do.
func (s *Snapshot) ServerBelow(level int) string {
	for name, server := range Servers.All(s) {
		if server.Err != nil || server.Value.ID != "" && server.Value.FeatureLevel < level {
			return name
		}
	}
	return ""
}

// MemberBelow describes a server, a node or a proxy process that doesn't support a feature level, or "" if all do.
func (s *Snapshot) MemberBelow(level int) string {
	if behind := s.membersBelow(level); len(behind) > 0 {
		return behind[0]
	}
	return ""
}
