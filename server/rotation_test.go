package server_test

import (
	"crypto/tls"
	"net/http"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/attest/attesttest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/tests/testutil/check"
)

// An image from before a rotation still joins by its proof, and a revoked host does not.
func TestProofsAfterRotationAndRevocation(t *testing.T) {
	t.Parallel()
	a, clouds := newAdmissions(t), attesttest.NewClouds()
	rule, pin := clouds.Rule("gcp"), a.roots(t).Hash(trustDomain)
	rule.Replace = true
	a.put(rule)
	api, err := client.New(client.Config{Address: "unix://" + a.AdminSocket()})
	a.ok(err)
	_, err = api.RotateCA(t.Context(), client.CARotateRequest{})
	a.ok(err)
	check.Eventually(t, "the end of the rotation", func() bool {
		st, err := api.CAStatus(t.Context())
		return err == nil && st.Rotation.Phase == "done"
	})
	join := func(at time.Time) error {
		req, _, err := ca.NewSignRequest(spiffe.Node(trustDomain, "gcp-a"))
		a.ok(err)
		challenge, err := ca.NewChallenge(pin, req.CSR)
		a.ok(err)
		shown := &meshpb.InstanceDocument{Cloud: "gcp", Document: []byte(clouds.GCP.JWT(attesttest.GCPClaims("a", challenge.Audience(), at)))}
		_, err = a.hosts.Join(t.Context(), &meshpb.JoinRequest{FeatureLevel: catalog.FeatureLevel, Rule: "gcp", Node: "gcp-a", Csr: req.CSR, Instance: shown})
		return err
	}
	a.ok(join(time.Now().Add(-5 * time.Second)))
	_, err = api.Revoke(t.Context(), client.RevokeRequest{Node: "gcp-a"})
	a.ok(err)
	if reason, _ := meshpb.ReasonOf(join(time.Now())); reason != meshpb.ReasonNodeRevoked {
		t.Errorf("a newer proof of the revoked host: %q", reason)
	}
}

// The token in a launch template pins the root that the mesh had when the token was created.
func TestPinSurvivesSeveralRotations(t *testing.T) {
	t.Parallel()
	i := mustRun(t, server.Config{DataDir: privateDir(t)})
	api := certain(client.New(client.Config{Address: "unix://" + i.AdminSocket()}))
	dialer := tls.Dialer{Config: ca.PinnedConfig(i.roots(t).Hash(trustDomain), meshpb.ServerName, []string{"h2"})}
	for n, emergency := range []bool{false, false, false, true} {
		_, err := api.RotateCA(t.Context(), client.CARotateRequest{Emergency: emergency})
		check.NoError(t, err)
		check.Eventually(t, "the end of the rotation", func() bool {
			st, err := api.CAStatus(t.Context())
			return err == nil && st.Rotation.Phase == "done"
		})
		conn, err := dialer.DialContext(t.Context(), "tcp", i.Address())
		if err == nil {
			_ = conn.Close()
		}
		if (err != nil) != emergency {
			t.Fatalf("handshake after rotation %d (emergency: %t): %v", n+1, emergency, err)
		}
	}
}

// The name of a revoked host needs a token that replaces, also after its node was deleted.
func TestRevokedAndDeletedNode(t *testing.T) {
	t.Parallel()
	i := mustRun(t, server.Config{DataDir: privateDir(t)})
	do := func(method, path, body string, into any) {
		t.Helper()
		if code := call(t, i.local(), method, "http://x/v1/"+path, "", body, into); code != http.StatusOK {
			t.Fatalf("%s: status %d", path, code)
		}
	}
	join := func(request string) error {
		var made struct{ Token string }
		do(http.MethodPost, "join-tokens", request, &made)
		_, err := i.join(t, "vm-a", certain(ca.ParseJoinToken(made.Token)).Secret.Reveal())
		return err
	}
	if err := join(`{"node":"vm-a"}`); err != nil {
		t.Fatal(err)
	}
	do(http.MethodPost, "ca/revoke", `{"node":"vm-a"}`, nil)
	do(http.MethodDelete, "nodes/vm-a", "", nil)
	if reason, _ := meshpb.ReasonOf(join(`{"node":"vm-a"}`)); reason != meshpb.ReasonNodeRevoked {
		t.Errorf("with a plain token: %q", reason)
	}
	if err := join(`{"node":"vm-a","replace":true}`); err != nil {
		t.Errorf("with a token that replaces: %v", err)
	}
}

func TestAbortNamesItsRotation(t *testing.T) {
	t.Parallel()
	a := newAdmissions(t)

	var status client.CAStatus
	if code := call(t, a.local(), http.MethodPost, "http://x/v1/ca/rotate", "", `{"hold":"1h"}`, &status); code != http.StatusOK {
		t.Fatalf("rotate: status %d", code)
	}

	abort := func(started time.Time) int {
		return call(t, a.local(), http.MethodPost, "http://x/v1/ca/abort?started="+started.UTC().Format(time.RFC3339Nano), "", "", nil)
	}

	if code := abort(status.Rotation.Started.Add(-time.Hour)); code != http.StatusConflict {
		t.Errorf("aborting an earlier rotation: status %d, want a conflict", code)
	}
	if code := abort(status.Rotation.Started); code != http.StatusOK {
		t.Errorf("aborting the current rotation: status %d", code)
	}
}

func TestCertificatesOfARemovedRootAreMarked(t *testing.T) {
	t.Parallel()
	i := mustRun(t, server.Config{DataDir: privateDir(t)})
	api := certain(client.New(client.Config{Address: "unix://" + i.AdminSocket()}))

	wantRemoved := func(want bool) {
		t.Helper()
		if all := certain(api.Certificates(t.Context(), "vm-a")).Certificates; len(all) != 1 || all[0].RootRemoved != want {
			t.Errorf("got %+v, want one certificate with RootRemoved = %t", all, want)
		}
	}

	var made struct{ Token string }
	call(t, i.local(), http.MethodPost, "http://x/v1/join-tokens", "", `{"node":"vm-a"}`, &made)
	certain(i.join(t, "vm-a", certain(ca.ParseJoinToken(made.Token)).Secret.Reveal()))
	wantRemoved(false)

	certain(api.RotateCA(t.Context(), client.CARotateRequest{Emergency: true, Exclude: []string{"vm-a"}}))
	check.Eventually(t, "the end of the rotation", func() bool {
		st, err := api.CAStatus(t.Context())
		return err == nil && st.Rotation.Phase == "done"
	})

	wantRemoved(true)
}
