package consulapi

import (
	"fmt"
	"net/http"
	"slices"

	nomadsource "github.com/meshd/meshd/agent/source/nomad"
	"github.com/meshd/meshd/catalog"
)

// maxRejections limits the remembered rejections. Nomad retries a registration, which brings back one that was dropped.
const maxRejections = 256

// noteResult remembers whether a registration with one of Nomad's IDs was rejected. Nomad only logs a rejection, and there is no
// instance to judge, so its deployment would otherwise succeed.
func (n *Nomad) noteResult(id string, service catalog.Name, err error) {
	if n == nil || !isNomadID(id) || err != nil && failureOf(err).status >= http.StatusInternalServerError {
		return
	}
	latest := nomadsource.Rejection{Allocation: allocationInID(id), Service: service}
	n.rejecting.Lock()
	defer n.rejecting.Unlock()
	all := slices.DeleteFunc(slices.Clone(n.rejections), func(r nomadsource.Rejection) bool {
		return r.Allocation == latest.Allocation && r.Service == service
	})
	if err != nil {
		latest.Reason = fmt.Sprintf("%.400s", failureOf(err).text)
		all = append(all, latest)
	}
	n.rejections = all[max(0, len(all)-maxRejections):]
}

// Rejections returns the plain services whose latest registration by Nomad was rejected. The result must not be modified.
func (n *Nomad) Rejections() []nomadsource.Rejection {
	if n == nil {
		return nil
	}
	n.rejecting.Lock()
	defer n.rejecting.Unlock()
	return n.rejections
}
