package server_test

import (
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/proof/prooftest"
)

// An image from before a rotation still joins by its proof, and a revoked host does not.
func TestProofsAfterRotationAndRevocation(t *testing.T) {
	t.Parallel()
	a, clouds := newAdmissions(t), prooftest.NewClouds()
	rule, pin := clouds.Rule("gcp"), a.roots(t).Hash(trustDomain)
	rule.Replace = true
	a.put(rule)
	api, err := client.New(client.Config{Address: "unix://" + a.AdminSocket()})
	a.ok(err)
	_, err = api.RotateCA(t.Context(), client.CARotateRequest{})
	a.ok(err)
	until(t, "the end of the rotation", func() bool {
		st, err := api.CAStatus(t.Context())
		return err == nil && st.Rotation.Phase == "done"
	})
	join := func(at time.Time) error {
		req, _, err := ca.NewSignRequest(spiffe.Node(trustDomain, "gcp-a"))
		a.ok(err)
		challenge, err := ca.NewChallenge(pin, req.CSR)
		a.ok(err)
		shown := &meshpb.InstanceDocument{Cloud: "gcp", Document: []byte(clouds.GCP.JWT(prooftest.GCPClaims("a", challenge.Audience(), at)))}
		_, err = a.hosts.Join(t.Context(), &meshpb.JoinRequest{Rule: "gcp", Node: "gcp-a", Csr: req.CSR, Instance: shown})
		return err
	}
	a.ok(join(time.Now().Add(-5 * time.Second)))
	_, err = api.Revoke(t.Context(), client.RevokeRequest{Node: "gcp-a"})
	a.ok(err)
	if reason, _ := meshpb.ReasonOf(join(time.Now())); reason != meshpb.ReasonNodeRevoked {
		t.Errorf("a newer proof of the revoked host: %q", reason)
	}
}
