package peers

import (
	"time"

	"github.com/meshd/meshd/catalog"
)

// maxChecks bounds the health checks of a listed instance, including its node's.
const maxChecks = 512

// PartialListingLevel is the feature level from which agents and peer meshes understand that a listing can withhold services.
// The next release can drop it, and ListingRequest.Partial.
const PartialListingLevel = 10

// A ListedInstance is what a datacenter shares about an instance for discovery. See Export.ListTo.
type ListedInstance struct {
	Instance catalog.Instance       `json:"instance"`
	Status   catalog.InstanceStatus `json:"status"`
	// Stale is set if the node has lost its lease. Down is why the instance is unreachable regardless of its checks.
	Stale bool   `json:"stale,omitzero"`
	Down  string `json:"down,omitempty"`
	// DefaultPort is the name of the service's default port.
	DefaultPort string `json:"default_port,omitempty"`
	// Node has only a name and labels. It is nil if the reader may not see the node.
	Node *catalog.Node `json:"node,omitzero"`
}

// Validate reports every problem; see catalog.FieldErrors.
func (l ListedInstance) Validate() error {
	var p catalog.Problems
	p.Under("instance", l.Instance.Validate())
	atMost(&p, "status.checks", l.Status.Checks, maxChecks)

	if l.Node != nil {
		p.Under("node", l.Node.Validate())
		if l.Node.Name != l.Instance.Node {
			p.Add("node", "is not the instance's node")
		}
	}

	return p.Err()
}

// A ListingChange replaces an instance, or removes it if Value is nil.
type ListingChange struct {
	Key   catalog.InstanceKey `json:"key"`
	Value *ListedInstance     `json:"value,omitzero"`
}

// A ListingRequest asks this mesh's servers what a datacenter lists.
type ListingRequest struct {
	Peer string `json:"peer"`
	// Cursor comes from the last ListingUpdate that the reader applied. It is empty for the first request.
	Cursor string `json:"cursor,omitempty"`
	// StatusOnly asks only whether the listing is available.
	StatusOnly bool `json:"status_only,omitzero"`
	// Partial is set if the reader understands ListingUpdate.Withheld. Otherwise, a listing that withholds a service is unavailable.
	Partial bool `json:"partial,omitzero"`
}

// A ListingUpdate is the response to a ListingRequest.
type ListingUpdate struct {
	// Unavailable is why the datacenter can't be queried. If it is set, no other field is.
	Unavailable string `json:"unavailable,omitempty"`
	// Lease is how long the listing may be served if the datacenter sends nothing more.
	Lease  time.Duration `json:"lease,omitzero"`
	Cursor string        `json:"cursor,omitempty"`
	// Full is set if Changes replaces everything that the reader has.
	Full    bool            `json:"full,omitzero"`
	Changes []ListingChange `json:"changes,omitempty"`
	// Withheld has all services whose instances are unknown, because they would exceed the limits of a listing.
	Withheld []catalog.Name `json:"withheld,omitempty"`
}
