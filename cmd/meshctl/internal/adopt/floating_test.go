package adopt_test

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/server/client"
)

func TestMovedAddress(t *testing.T) {
	t.Parallel()
	r := newRig(t)

	r.run(0, "adopt db --to routed --yes", "192.0.2.2:3306 on b")
	r.put(client.KindNode, `{"name": "d", "services": ["db"]}`)

	recorded, standby := r.discovery.Workloads[0], r.discovery.Workloads[0]
	recorded.Ports = []client.DiscoveredPort{{Name: "default", Port: 3306}}
	standby.Node = "d"

	r.edit(func() {
		r.discovery.Hosts = append(r.discovery.Hosts, client.DiscoveryHost{Node: "d", Observed: r.discovery.Hosts[0].Observed})
		r.discovery.Workloads = []client.DiscoveredWorkload{standby, r.discovery.Workloads[1], recorded}
		r.discovery.Calls[0].Destination.Node = "d"
	})
	r.run(0, "adopt db --to routed", "already routed", "~192.0.2.2")

	r.edit(func() { r.discovery.Workloads = r.discovery.Workloads[:2] })
	r.run(3, "adopt db --to routed", "192.0.2.2:3306 on d", "not approved")
	r.run(0, "adopt db --to routed --yes", "192.0.2.2:3306 on d")
	r.run(0, "adopt db --to routed", "already routed")
}

func TestPreviewNamesAddressesThatCannotFloat(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.run(0, "adopt db --to routed --dry-run", "~won't follow")

	r.edit(func() {
		for i := range proxy.MaxGroupInstances {
			standby := r.discovery.Workloads[0]
			standby.Instance, standby.Ports = fmt.Sprint("standby-", i), nil
			r.discovery.Workloads = append(r.discovery.Workloads, standby)
		}
	})
	r.run(0, "adopt db --to routed --dry-run", "db has more than 32 instances", "another host: 192.0.2.2:3306")
}

// addStandby adds an accepted instance of db on node d, which doesn't have the address.
func (r *rig) addStandby() {
	r.put(client.KindNode, `{"name": "d", "services": ["db"]}`)

	r.edit(func() {
		standby, host := r.discovery.Workloads[0], r.discovery.Hosts[1]
		standby.Node, host.Node = "d", "d"
		standby.Stage, standby.Ports = "routed", []client.DiscoveredPort{{Name: "default", Port: 3306}}

		r.discovery.Hosts = append(r.discovery.Hosts, host)
		r.discovery.Workloads = append(r.discovery.Workloads, standby)
	})
}

func TestNewAdoptionProposesFloatingAddresses(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.run(0, "adopt db --to routed --dry-run", "~floating")

	r.addStandby()
	r.run(0, "adopt db --to routed --dry-run", "+ floating   192.0.2.2")
	r.run(0, "adopt db --to routed --not-floating 192.0.2.2 --dry-run", "~+ floating")

	r.edit(func() { r.discovery.Workloads[0].Ports[0].Shared = []netip.AddrPort{r.discovery.Calls[0].To} })
	r.run(0, "adopt db --to routed --dry-run", "~+ floating", "meshd can't follow 192.0.2.2")
}

func TestSecondNetworkIsNotRecordedAsFloating(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.addStandby()

	r.edit(func() {
		standby := r.discovery.Workloads[len(r.discovery.Workloads)-1]
		standby.Ports[0].Addresses = []netip.AddrPort{netip.MustParseAddrPort("192.0.2.4:3306")}
	})
	r.run(0, "adopt db --to routed --dry-run", "~+ floating", "can't tell", "add --floating IP")
	r.run(0, "adopt db --to routed --floating 192.0.2.4 --dry-run", "+ floating   192.0.2.4", "~+ floating   192.0.2.2")
}

func TestFloatingAppliesWithAStepToClosed(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.run(0, "adopt db --to enforced --yes")
	r.run(0, "adopt db --to closed --floating 192.0.2.2 --yes", "+ floating   192.0.2.2")
	r.wantStage("closed")
	r.run(0, "adopt db --floating 192.0.2.2", "unchanged")
}

func TestFloatingRecordChangesOnlyOnRequest(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.run(0, "adopt db --to routed --yes")
	r.addStandby()
	r.run(0, "adopt db --to routed --yes", "already routed", "~floating")

	// Neither a vacancy nor a new caller gets in the way, and the caller isn't approved along with the record.
	r.addCall(endpoint("batch", "a"))
	r.edit(func() { r.discovery.Workloads[0].Ports[0].Addresses = nil })
	r.run(3, "adopt db --floating 192.0.2.2", "all calls to it will fail", "--floating 192.0.2.2 --yes")
	r.run(0, "adopt db --floating 192.0.2.2 --yes", "+ floating", "~intention")
	r.run(0, "adopt db --floating 192.0.2.2", "unchanged")

	r.run(3, "adopt db --not-floating 192.0.2.2", "not approved")
	r.run(0, "adopt db --not-floating 192.0.2.2 --yes", "- floating   192.0.2.2")
	r.run(0, "adopt db --not-floating 192.0.2.2", "unchanged")
	r.wantStage("routed")

	r.run(cli.ExitUsage, "adopt --all --floating 192.0.2.2", "one service")
	r.run(cli.ExitNotFound, "adopt db --floating 192.0.2.9", "not an adopted address")

	r.put(client.KindNode, `{"name": "b", "services": ["db"], "addresses": ["192.0.2.2"]}`)
	r.run(cli.ExitConflict, "adopt db --floating 192.0.2.2", "node b lists")
}
