package rpc_test

import (
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/metadata"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestRebalancingOnlyTransfersALiveLease(t *testing.T) {
	tests := map[string]struct {
		full     bool
		goodbye  *meshpb.GoodbyeRequest
		accepted bool
	}{
		"live lease":     {accepted: true},
		"full store":     {full: true},
		"stopping agent": {goodbye: &meshpb.GoodbyeRequest{Session: "agent"}},
		"host shut down": {goodbye: &meshpb.GoodbyeRequest{Session: "agent", Shutdown: true}},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, engine, own := fillableCluster(t)
				ctx := as(t.Context(), own)

				defer c.dialPipe(own, "agent").hangUp()

				if test.goodbye != nil {
					_, err := c.rpc.Goodbye(ctx, test.goodbye)
					check.NoError(t, err)
				}

				engine.full.Store(test.full)

				ctx = metadata.NewIncomingContext(ctx, metadata.Pairs(meshpb.MoveHeader, "true"))

				_, err := c.tryPipe(ctx, &meshpb.Hello{FeatureLevel: catalog.FeatureLevel, Session: "agent"})
				if (err == nil) != test.accepted {
					t.Errorf("got error %v, want accepted = %t", err, test.accepted)
				}
			})
		})
	}
}
