package rpc_test

import (
	"encoding/json"
	"errors"
	"testing"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
)

func TestKeysOfGatewaysGoToTheirNodesAlone(t *testing.T) {
	t.Parallel()
	key, id := ca.GenerateClusterKey(), state.GatewayPart{Gateway: web("").Ref(), Name: "shop"}
	c := start(t, rpc.Config{ClusterKey: key})
	c.listen()
	c.update(func(tx *state.Tx) error {
		wrapped, err := key.Wrap(state.ACMECertificates.Path(id), ca.NewSecret([]byte("private")))
		return errors.Join(err,
			state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel}),
			state.Gateways.Put(tx, id.Gateway, gateway.Gateway{Name: "web", Certificates: []tlscert.Spec{{Name: "shop", ACME: &tlscert.ACME{}}}}),
			state.ACMECertificates.Put(tx, id, state.ACMECertificate{Issued: state.IssuedCertificate{Chain: [][]byte{{1}}, Wrapped: wrapped}}))
	})
	ask := func(client meshpb.MeshClient) (got tlscert.Deliveries) {
		answer, err := client.GatewayCertificates(t.Context(), &meshpb.GatewayCertificatesRequest{Reports: []byte(`{"web": {"shop": {"error": "x"}}}`)})
		if err = errors.Join(err, json.Unmarshal(answer.GetDeliveries(), &got)); err != nil {
			t.Fatal(err)
		}
		return got
	}
	a := c.dial(c.join("vm-a", "web"))
	if len(ask(a))+len(ask(c.dial(c.join("vm-b", "api"))))+state.ServedCertificates.Len(c.state.Snapshot()) > 0 {
		t.Error("a node that does not run the gateway gets its key, or reports on it")
	}
	register(t, a, definition(t, "vm-a", web(""), catalog.HealthPassing))
	if got := ask(a)[id.Gateway]; len(got) != 1 || string(got[0].Pair.Key) != "private" || state.ServedCertificates.Len(c.state.Snapshot()) != 1 {
		t.Errorf("its own node gets %v, or is not heard", got)
	}
	c.update(func(tx *state.Tx) error { return state.Nodes.Put(tx, "vm-a", catalog.Node{Name: "vm-a"}) })
	if got := ask(a); len(got) > 0 {
		t.Errorf("a node that may no longer run it gets %v", got)
	}
}
