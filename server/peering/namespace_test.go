package peering_test

import (
	"errors"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/state"
)

func TestNamespaceExport(t *testing.T) {
	t.Parallel()

	m := newMesh(t, "a", nil)
	name := func(namespace, service string) catalog.Name {
		return catalog.Name{Namespace: namespace, Name: service}
	}
	declare := func(tx *state.Tx, ref catalog.Name, owner string) error {
		service := catalog.Definition{Namespace: ref.Namespace, Name: ref.Name, Port: 8080}.Service()
		service.Owner = owner
		return state.Services.Put(tx, ref, service)
	}
	api, later, stripe := name("shop", "api"), name("shop", "later"), name("shop", "stripe")
	outside, everything := name("shop-b", "api"), name("shop", peers.AllServices)

	// expect checks that peer meshes, mesh gateways and the intentions' facts agree on what is exported.
	expect := func(step string, want ...catalog.Name) {
		t.Helper()

		snapshot := m.state.Snapshot()
		var sent, reachable []catalog.Name
		for _, service := range []catalog.Name{api, later, stripe, outside, everything} {
			if m.Export("other", service) != nil {
				sent = append(sent, service)
			}
			if _, ok := peering.Reach(snapshot, peers.Peer{}.GatewayRef(), service); ok {
				reachable = append(reachable, service)
			}
		}
		if diff := cmp.Diff(want, sent); diff != "" {
			t.Errorf("%s: sent to the peer (-want +got):\n%s", step, diff)
		}
		if diff := cmp.Diff(want, reachable); diff != "" {
			t.Errorf("%s: reachable through gateways (-want +got):\n%s", step, diff)
		}
		if state.Exported(snapshot, stripe, "other") {
			t.Errorf("%s: an egress rule's service is exported", step)
		}
	}

	// change applies a write, and checks that the stream would send the affected service again.
	change := func(affected catalog.Name, write func(*state.Tx) error) {
		t.Helper()

		before := m.state.Snapshot()
		m.write(write)
		after, changes, _ := m.state.Changes(before)
		if !peering.Touched(after, changes)[affected] {
			t.Errorf("the change doesn't touch %s", affected)
		}
	}

	m.write(func(tx *state.Tx) error {
		return errors.Join(
			state.Peers.Put(tx, "other", peers.Peer{Name: "other"}),
			declare(tx, api, ""), declare(tx, outside, ""), declare(tx, stripe, state.EgressOwner))
	})
	expect("no export")

	export := peers.Export{Namespace: "shop", Name: peers.AllServices, ListTo: []string{"other"}}
	change(api, func(tx *state.Tx) error { return state.Exports.Put(tx, everything, export) })
	expect("only listed")
	if !state.Listed(m.state.Snapshot(), api, "other") {
		t.Error("api isn't listed")
	}

	export.To, export.ListTo = export.ListTo, nil
	change(api, func(tx *state.Tx) error { return state.Exports.Put(tx, everything, export) })
	expect("exported", api)
	if state.Listed(m.state.Snapshot(), api, "other") {
		t.Error("an export for calls also lists the service")
	}

	change(later, func(tx *state.Tx) error { return declare(tx, later, "") })
	expect("a new service", api, later)

	own := peers.Export{Namespace: "shop", Name: "api", To: []string{"third"}}
	change(api, func(tx *state.Tx) error { return state.Exports.Put(tx, api, own) })
	expect("an export of its own", api, later)

	change(later, func(tx *state.Tx) error {
		state.Exports.Delete(tx, everything)
		return nil
	})
	expect("deleted")
}
