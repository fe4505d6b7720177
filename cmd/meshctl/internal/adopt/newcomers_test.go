package adopt_test

import (
	"net/netip"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
)

func TestClosingDisregardsOnlyAReplacedCronJob(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.run(0, "adopt db --to enforced --yes")

	r.addCall(client.DirectEndpoint{Node: "a", Unit: "cron.service", User: "root"})
	r.run(3, "adopt db --yes", "Would break cron.service on a")

	replace := func(unit string) { r.edit(func() { r.discovery.Calls[1].ReplacedBy = unit }) }

	replace("backup.service")
	r.run(3, "adopt db", "- caller     cron.service on a as root", "replaced by backup.service", "not approved")

	// The job runs again while the prompt is open.
	r.input = "y\n"
	r.when("[y/N]", func() { replace("") })
	r.run(3, "adopt db", "Would break cron.service on a")
	r.wantStage(catalog.StageEnforced)

	replace("backup.service")
	r.run(0, "adopt db --yes", "db is closed")
}

func TestNewCallerOfAClosedServiceNeedsAnExplicitIntention(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.run(0, "adopt db --to closed --yes")

	caller := client.DirectEndpoint{Service: name("report"), Proposed: true, Node: "a", Unit: "report.service"}
	r.edit(func() {
		r.discovery.Workloads = append(r.discovery.Workloads, client.DiscoveredWorkload{DirectEndpoint: caller})
	})
	r.addCall(caller)

	r.run(0, "adopt --all --to seen --yes", "+ report", "meshctl intention allow report db", "~+ intention")
	r.run(4, "intention get report db")

	r.run(0, "intention allow report db")
	r.run(0, "adopt --all --to closed", "already closed", "~can't connect")
}

func TestNewInstanceOfAClosedServiceGetsItsAddressFirst(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.run(0, "adopt db --to closed --yes")
	r.put(client.KindNode, `{"name": "d"}`)

	instance := client.DirectEndpoint{Service: name("db"), Proposed: true, Node: "d", Unit: "db.service"}
	address := netip.MustParseAddrPort("192.0.2.4:3306")

	r.edit(func() {
		ports := []client.DiscoveredPort{{Port: 3306, Addresses: []netip.AddrPort{address}}}
		r.discovery.Workloads = append(r.discovery.Workloads, client.DiscoveredWorkload{DirectEndpoint: instance, Ports: ports})
		r.discovery.Hosts = append(r.discovery.Hosts, client.DiscoveryHost{Node: "d"})

		for _, source := range []client.DirectEndpoint{endpoint("web", "a"), endpoint("report", "a")} {
			r.discovery.Calls = append(r.discovery.Calls, client.DirectCall{Source: source, Destination: instance, To: address, Connections: 9})
		}
	})

	r.run(0, "adopt --all --to seen --yes", "meshctl nodes allow d db", "~+ address")
	r.run(0, "nodes allow d db")
	r.run(0, "adopt --all --to seen --yes", "would break report", "Skipped the addresses", "~+ address", "~break web", "~+ intention")

	r.run(0, "intention allow report db")
	r.run(3, "adopt --all --to seen", "+ address    192.0.2.4:3306 on d", "not approved")
	r.run(0, "adopt --all --to seen --yes", "Next, on d: sudo meshd service accept")
	r.run(0, "adopt --all --to closed", "already closed")
}
