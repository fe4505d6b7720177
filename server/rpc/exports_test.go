package rpc_test

import (
	"errors"
	"slices"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
)

func TestGatewayExportsFollowPeers(t *testing.T) {
	t.Parallel()
	c := start(t, rpc.Config{})
	c.listen()

	gateway := peers.Peer{}.GatewayRef()
	topic := &meshpb.Topic{Kind: "exports", Name: gateway.String()}
	host := c.connect(c.join("vm-a", gateway.Name), "s", topic)

	declare := func(gateway string) func(*state.Tx) error {
		return func(tx *state.Tx) error {
			return state.Peers.Put(tx, "east", peers.Peer{Name: "east", Gateway: gateway})
		}
	}

	for _, step := range []struct {
		name     string
		write    func(*state.Tx) error
		exported bool
	}{
		{"exporting the service", func(tx *state.Tx) error {
			return errors.Join(declare("")(tx), state.Exports.Put(tx, name("api"), peers.Export{Name: "api", To: []string{"east"}}))
		}, true},
		{"moving the peer to another gateway", declare("other-gateway"), false},
		{"moving it back", declare(""), true},
		{"removing the last peer", func(tx *state.Tx) error {
			state.Peers.Delete(tx, "east")
			return nil
		}, false},
	} {
		host.reach(c.update(step.write))

		if got := slices.Contains(host.keys(topicName(topic)), catalog.DefaultNamespace+"/api"); got != step.exported {
			t.Errorf("after %s, the gateway has the service: %v, want %v", step.name, got, step.exported)
		}
	}
}
