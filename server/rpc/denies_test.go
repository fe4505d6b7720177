package rpc_test

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
)

func TestHostsGetExtendedDenies(t *testing.T) {
	t.Parallel()
	c := start(t, rpc.Config{})
	c.listen()

	leaf := c.join("vm-b", "api")
	register(t, c.dial(leaf), definition(t, "vm-b", api(""), catalog.HealthPassing))

	declare := func(datacenter bool) catalog.Position {
		return c.update(func(tx *state.Tx) error {
			site := state.Site{TrustDomain: "dc2.test", Gateways: peers.Gateways{Service: peers.Peer{}.GatewayRef()}}

			return errors.Join(
				state.Peers.Put(tx, "dc2", peers.Peer{Name: "dc2", Datacenter: datacenter}),
				state.Pairings.Put(tx, "dc2", state.Pairing{Theirs: ca.Hash{1}, Site: site}))
		})
	}

	c.update(func(tx *state.Tx) error {
		return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{TrustDomain: trustDomain, FeatureLevel: catalog.FeatureLevel})
	})

	declare(false)
	c.intention("dc2:*", "api", intentions.Allow)
	denied := c.intention("batch", "api", intentions.Deny)

	topic := topicIntentions("api")
	host := c.connect(leaf, "s", topic)

	extended := func(at catalog.Position) bool {
		host.reach(at)
		return slices.ContainsFunc(host.keys(topicName(topic)), func(key string) bool { return strings.HasPrefix(key, "datacenter/") })
	}

	if extended(denied) {
		t.Error("the deny extends to a peer that is not a datacenter")
	}
	if !extended(declare(true)) {
		t.Error("declaring the datacenter doesn't extend the deny")
	}
	if extended(c.intention("batch", "api", intentions.Allow)) {
		t.Error("the extended deny outlasts the local one")
	}
}

func TestExpiredHostsAreNotPending(t *testing.T) {
	t.Parallel()
	c := start(t, rpc.Config{})
	c.listen()

	for _, node := range []string{"vm-down", "vm-expired"} {
		register(t, c.dial(c.join(node, "api")), definition(t, node, api(""), catalog.HealthPassing))
	}

	at := c.update(func(tx *state.Tx) error {
		return errors.Join(
			state.Leases.Put(tx, "vm-down", catalog.Lease{Lost: true, Since: time.Now()}),
			state.Leases.Put(tx, "vm-expired", catalog.Lease{Lost: true, Since: time.Now().Add(-time.Hour)}))
	})

	got, _ := c.rpc.Propagation(t.Context(), at, []catalog.Name{{Namespace: "default", Name: "api"}})
	if !slices.Equal(got[0].Pending, []string{"vm-down"}) || got[0].Proxies != 2 {
		t.Errorf("got %+v, want only vm-down to be pending", got[0])
	}
}
