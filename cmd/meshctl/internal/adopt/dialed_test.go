package adopt_test

import (
	"encoding/json"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

func (r *rig) wantDialed(want bool) {
	r.t.Helper()

	var adoption catalog.Adoption

	item := check.Must(r.api.Get(r.t.Context(), client.Ref{Kind: client.KindAdoption, Parts: []string{"default", "db"}}))
	check.NoError(r.t, json.Unmarshal(item.Spec, &adoption))

	if adoption.PreserveDialedAddress != want {
		r.t.Fatalf("preserve_dialed_address is %t, want %t", adoption.PreserveDialedAddress, want)
	}
}

func (r *rig) supportDialed(support client.DialedSupport) {
	r.edit(func() { r.discovery.Workloads[0].Ports[0].Dialed = &support })
}

func TestNewAdoptionPreservesDialedAddresses(t *testing.T) {
	t.Parallel()
	r := newRig(t)

	r.run(0, "adopt db --to seen", "tcp_fwmark_accept")
	r.wantDialed(true)

	r.supportDialed(client.DialedSupport{NoCallerAddress: "no sysctl"})
	r.run(0, "adopt db --dry-run", "will not see its callers' addresses: no sysctl", "~+ setting")

	r.supportDialed(client.DialedSupport{NoDialedAddress: "no sysctl"})
	r.run(0, "adopt db --yes", "will receive mesh calls at localhost", "~will not see")
	r.run(0, "adopt db --back")
	r.wantDialed(true)
}

func TestExistingAdoptionChangesOnlyAfterApproval(t *testing.T) {
	t.Parallel()
	r := newRig(t)

	r.put(client.KindIntention, `{"source": "web", "destination": "db", "action": "allow"}`)
	r.put(client.KindAdoption, `{"name": "db", "stage": "enforced", "addresses": [{"address": "192.0.2.2:3306", "node": "b"}]}`)
	r.edit(func() { r.discovery.Workloads[0].Ports[0].NoCallerAddress = "it has a real address" })
	r.supportDialed(client.DialedSupport{})

	r.run(0, "adopt db --back", "~+ setting")
	r.run(0, "adopt db --to routed --yes", "already routed")
	r.run(0, "adopt db --to routed --preserve-dialed-address --dry-run", "+ setting", "tcp_fwmark_accept", "~real address")
	r.run(3, "adopt db --to routed --preserve-dialed-address", "not approved", "--preserve-dialed-address --yes")
	r.wantDialed(false)

	r.run(0, "adopt db --to routed --preserve-dialed-address --yes", "update at routed")
	r.wantDialed(true)
	r.run(0, "adopt db --to routed", "already routed")
}
