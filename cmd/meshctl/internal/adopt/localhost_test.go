package adopt_test

import (
	"net/netip"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
)

// addLocalCall adds a call from db's host to db at 127.0.0.1, and returns its index.
func (r *rig) addLocalCall(source client.DirectEndpoint, open int) (index int) {
	call := callFrom(source)
	call.To, call.Open = netip.MustParseAddrPort("127.0.0.1:3306"), open

	r.edit(func() {
		index = len(r.discovery.Calls)
		r.discovery.Calls = append(r.discovery.Calls, call)
		r.discovery.Workloads[0].Ports[0].Localhost = []netip.AddrPort{call.To}
	})

	return index
}

func TestCallersAtLocalhostGetIntentionsAndKeepTheirConnections(t *testing.T) {
	t.Parallel()
	r := newRig(t)

	pooler := r.addLocalCall(endpoint("pooler", "b"), 2)
	r.addLocalCall(client.DirectEndpoint{Node: "b", User: "root"}, 1)

	r.run(0, "adopt db --to enforced --yes", "allow pooler → db (pooler.service on b)")
	r.run(0, "adopt db --dry-run", "pooler has 2 direct connections open to 127.0.0.1:3306", "~Would break")

	// Before the port is closed, a reload would only open new direct connections.
	r.run(0, "adopt db --yes", "reload or restart pooler.service on b", "They keep working", "~Waiting up to")
	r.wantStage(catalog.StageClosed)

	r.edit(func() { r.discovery.Calls[pooler].Open = 0 })
	r.run(0, "adopt db --to closed", "~direct connections open")

	r.run(0, "adopt db --back", "~pooler")
}

func TestClosingStopsForUncapturedCallersAtLocalhost(t *testing.T) {
	t.Parallel()

	for name, change := range map[string]func(*rig, *client.DirectCall){
		"older agent":     func(r *rig, _ *client.DirectCall) { r.discovery.Workloads[0].Ports[0].Localhost = nil },
		"other address":   func(_ *rig, call *client.DirectCall) { call.To = netip.MustParseAddrPort("127.0.0.9:3306") },
		"loopback only":   func(r *rig, _ *client.DirectCall) { r.discovery.Workloads[0].Ports[0].Addresses = nil },
		"without service": func(_ *rig, call *client.DirectCall) { call.Source = client.DirectEndpoint{Node: "b", User: "alice"} },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newRig(t)

			r.edit(func() { r.discovery.Calls = nil })
			index := r.addLocalCall(endpoint("pooler", "b"), 0)
			r.edit(func() { change(r, &r.discovery.Calls[index]) })

			r.run(3, "adopt db --to closed --yes", "Would break", "~+ intention")
			r.wantStage(catalog.StageEnforced)
		})
	}
}
