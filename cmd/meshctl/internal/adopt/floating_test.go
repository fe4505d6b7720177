package adopt_test

import (
	"fmt"
	"testing"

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
