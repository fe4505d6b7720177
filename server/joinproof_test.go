package server_test

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/smallstep/pkcs7"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/attest"
	"github.com/meshd/meshd/server/attest/attesttest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/tests/testutil/check"
)

// admissions is a server that knows a stand-in for Nomad, and a connection of hosts to it.
type admissions struct {
	*instance
	t         *testing.T
	nomad     *attesttest.Nomad
	tokenFile string
	hosts     meshpb.MeshClient
}

func newAdmissions(t *testing.T, changes ...func(*server.Config)) *admissions {
	t.Helper()
	a := &admissions{t: t, nomad: attesttest.NewNomad(), tokenFile: filepath.Join(t.TempDir(), "nomad.token")}
	a.nomad.Demand("first")
	a.ok(os.WriteFile(a.tokenFile, []byte("first\n"), 0o600))
	api := httptest.NewServer(a.nomad)
	t.Cleanup(api.Close)
	config := server.Config{DataDir: privateDir(t), Nomad: attest.Nomads{{Name: "prod", Address: api.URL, TokenFile: a.tokenFile}}}
	for _, change := range changes {
		change(&config)
	}
	a.instance = mustRun(t, config)
	pinned := credentials.NewTLS(ca.PinnedConfig(a.roots(t).Hash(trustDomain), meshpb.ServerName, []string{"h2"}))
	conn, err := grpc.NewClient("passthrough:///"+a.Address(), grpc.WithTransportCredentials(pinned))
	a.ok(err)
	t.Cleanup(func() { _ = conn.Close() })
	a.hosts = meshpb.NewMeshClient(conn)
	return a
}

func (a *admissions) ok(err error) {
	a.t.Helper()
	if err != nil {
		a.t.Fatal(err)
	}
}

func (a *admissions) put(rule catalog.JoinRule) {
	a.t.Helper()
	body, err := json.Marshal(rule)
	a.ok(err)
	if code := call(a.t, a.local(), http.MethodPut, "http://x/v1/join_rules/"+rule.Name, "", string(body), nil); code > http.StatusCreated {
		a.t.Fatalf("rule %s: status %d, %v", rule.Name, code, rule.Validate())
	}
}

// node reads or deletes a node, and reports whether it was there.
func (a *admissions) node(method, name string) bool {
	return call(a.t, a.local(), method, "http://x/v1/nodes/"+name, "", "", nil) == http.StatusOK
}

// A document is what a platform answers to a host's challenge.
type document func(ca.Challenge) string

// show joins with a new key, by the rule that has the platform's name.
func (a *admissions) show(platform, node string, d document) (*ca.Leaf, error) {
	key, err := ca.GenerateKey()
	a.ok(err)
	csr, err := ca.NewCSR(key)
	a.ok(err)
	challenge, err := ca.NewChallenge(a.roots(a.t).Hash(trustDomain), csr)
	a.ok(err)
	req := &meshpb.JoinRequest{FeatureLevel: catalog.FeatureLevel, Rule: platform, Node: node, Csr: csr}
	if text := d(challenge); platform == "nomad" || platform == "kubernetes" {
		req.Jwt = text
	} else if text != "" {
		req.Instance = &meshpb.InstanceDocument{Cloud: platform, Document: []byte(text)}
	}
	if _, err := a.hosts.Join(a.t.Context(), req); err != nil {
		return nil, err
	}
	answer, err := a.hosts.Join(a.t.Context(), req) // as after a lost answer
	a.ok(err)
	return ca.ParseIssued(a.roots(a.t), answer.GetChain(), key, spiffe.Node(trustDomain, node))
}

func (a *admissions) admits(platform, node string, d document) *ca.Leaf {
	a.t.Helper()
	leaf, err := a.show(platform, node, d)
	a.ok(err)
	return leaf
}

// refuses demands a refusal as unauthenticated, with its cause also in the audit log.
func (a *admissions) refuses(platform, node string, d document, cause string) {
	a.t.Helper()
	begun := time.Now()
	_, err := a.show(platform, node, d)
	if status.Code(err) != codes.Unauthenticated || !strings.Contains(err.Error(), cause) {
		a.t.Errorf("%s: %v, want unauthenticated and %q", platform, err, cause)
		return
	}
	a.audited(cause, func(r client.AuditRecord) bool {
		return !r.Time.Before(begun) && r.Name == node && r.Outcome == client.AuditDenied && r.Code == "PROOF_REFUSED" && strings.Contains(r.Detail, cause)
	})
}

func (a *admissions) audited(what string, fits func(client.AuditRecord) bool) {
	a.t.Helper()
	check.Eventually(a.t, "the audit log has: "+what, func() bool {
		var log struct {
			Records []client.AuditRecord `json:"records"`
		}
		call(a.t, a.local(), http.MethodGet, "http://x/v1/audit", "", "", &log)
		return slices.ContainsFunc(log.Records, fits)
	})
}

func nomadRule() catalog.JoinRule {
	return catalog.JoinRule{
		Name: "nomad", Nomad: &catalog.NomadProof{Cluster: "prod", Audience: "mesh", Issuer: "https://nomad.example.com"},
		Match: map[string]string{"nomad_group": "web"}, Node: "nomad-{nomad_allocation_id}", Namespace: "{nomad_namespace}", Services: []string{"{nomad_job_id}"},
	}
}

// A platform makes the proofs of its instances.
type platform struct {
	rule   catalog.JoinRule
	signer attesttest.Signer
	sign   func(attesttest.Signer, attesttest.Claims) string
	claims func(instance string, c ca.Challenge, at time.Time) attesttest.Claims
}

func (p platform) of(instance string, at time.Time) document {
	return func(c ca.Challenge) string { return p.sign(p.signer, p.claims(instance, c, at)) }
}

// with, by and headed return the proof of instance b with one flaw.
func (p platform) with(claim string, value any) document {
	return func(c ca.Challenge) string { return p.sign(p.signer, p.claims("b", c, time.Now()).With(claim, value)) }
}

func (p platform) by(change func(*attesttest.Signer)) document {
	change(&p.signer)
	return p.of("b", time.Now())
}

func (p platform) headed(header string) document {
	return func(c ca.Challenge) string {
		_, rest, _ := strings.Cut(p.of("b", time.Now())(c), ".")
		return header + "." + rest
	}
}

// TestProofsOfPlatforms: each proof admits one host, and each flaw is refused and audited
// with a cause of its own.
func TestProofsOfPlatforms(t *testing.T) {
	t.Parallel()
	a, clouds, now := newAdmissions(t), attesttest.NewClouds(), time.Now()
	a.nomad.Set("a", "run", "pending")
	a.nomad.Set("b", "run", "running")
	a.nomad.Set("stopping", "stop", "running")
	a.nomad.Set("failed", "run", "failed")
	aws := platform{clouds.Rule("aws"), clouds.AWS, attesttest.Signer.PKCS7, func(id string, _ ca.Challenge, at time.Time) attesttest.Claims {
		return attesttest.AWSClaims(id, at)
	}}
	gcp := platform{clouds.Rule("gcp"), clouds.GCP, attesttest.Signer.JWT, func(id string, c ca.Challenge, at time.Time) attesttest.Claims {
		return attesttest.GCPClaims(id, c.Audience(), at)
	}}
	azure := platform{clouds.Rule("azure"), clouds.Azure, attesttest.Signer.PKCS7, func(id string, c ca.Challenge, at time.Time) attesttest.Claims {
		return attesttest.AzureClaims(id, c.Nonce(), at)
	}}
	nomad := platform{nomadRule(), a.nomad.Signer, attesttest.Signer.JWT, func(id string, _ ca.Challenge, at time.Time) attesttest.Claims {
		return attesttest.NomadClaims(id, at)
	}}
	all := []platform{aws, gcp, azure, nomad}
	stranger, customer := attesttest.NewSigner("metadata.azure.com", nil), attesttest.NewSigner("mymetadata.azure.com", &clouds.AzureCA)
	otherKey, otherSigner := func(s *attesttest.Signer) { s.Key = stranger.Key }, func(s *attesttest.Signer) { *s = stranger }
	yesterday := now.AddDate(0, 0, -1)
	bad := func(p platform, d document, cause string) {
		t.Helper()
		a.refuses(p.rule.Name, p.rule.Name+"-b", d, cause)
	}
	for _, p := range all {
		a.put(p.rule)
		bad(p, func(ca.Challenge) string { return "" }, "requires a different attestation method: set join.")
		bad(p, func(ca.Challenge) string { return strings.Repeat("A", 1<<20) }, "the limit is 32768")
		bad(p, p.of("a", now), "the attestation is for node "+p.rule.Name+"-a")
	}
	for _, p := range []platform{gcp, nomad} {
		bad(p, p.headed("eyJhbGciOiJub25lIn0"), `algorithm "none"`)
		bad(p, p.headed("eyJhbGciOiJIUzI1NiJ9"), `algorithm "HS256"`)
		bad(p, p.with("aud", "vault"), "the token's audience is")
		bad(p, p.with("iss", "https://other.example.com"), "the token's issuer is")
		bad(p, p.with("exp", nil), "the token never expires")
		bad(p, p.of("b", yesterday), "the token expired at")
		bad(p, p.by(otherSigner), "which the issuer doesn't publish")
		bad(p, p.by(otherKey), "signature does not match any of the issuer's keys")
	}
	for _, p := range []platform{aws, azure} {
		bad(p, func(ca.Challenge) string { return "\xff" }, "not a base64-encoded PKCS #7 message")
		bad(p, p.by(func(s *attesttest.Signer) { s.Digest = nil }), "has 0 signatures")
		bad(p, p.by(func(s *attesttest.Signer) { s.Digest = pkcs7.OIDDigestAlgorithmSHA1 }), "expected SHA-256")
		bad(p, p.by(otherSigner), "is not in "+p.rule.Name+".ca_pem")
		bad(p, p.by(otherKey), "the signature does not match the identity document")
	}
	bad(aws, aws.with("accountId", "999999999999"), `the host's account_id is "999999999999"`)
	bad(aws, aws.of("b", yesterday), "more than aws.max_age")
	bad(gcp, gcp.with("google", nil), "has no instance ID")
	bad(gcp, gcp.with("google", attesttest.Claims{"compute_engine": attesttest.Claims{"project_id": "other", "instance_id": "b"}}), `the host's project_id is "other"`)
	bad(azure, azure.with("subscriptionId", "other"), `the host's subscription_id is "other"`)
	bad(azure, azure.with("timeStamp", nil), "has no validity period")
	bad(azure, azure.of("b", yesterday), "the identity document expired at")
	bad(azure, azure.by(func(s *attesttest.Signer) { *s = customer }), "not by Azure's metadata service")
	bad(nomad, nomad.of("stopping", now), "is stopped (desired: stop")
	bad(nomad, nomad.of("failed", now), "status: failed")
	bad(nomad, nomad.of("purged", now), "no longer exists")
	bad(nomad, nomad.with("nomad_allocation_id", nil), "has no allocation ID")

	replayed := map[string]string{"aws": "was already used", "nomad": "was already used", "gcp": "the token's audience is", "azure": "the nonce is"}
	for _, p := range all {
		name, node, first := p.rule.Name, p.rule.Name+"-a", ""
		at := func(second int) document { return p.of("a", now.Add(time.Duration(second)*time.Second)) }
		a.admits(name, node, func(c ca.Challenge) string { first = at(0)(c); return first })
		a.refuses(name, node, at(1), "has already joined with a different key")
		p.rule.Replace = true
		a.put(p.rule)
		a.refuses(name, node, func(ca.Challenge) string { return first }, replayed[name])
		a.refuses(name, node, at(-1), "or a newer one")
		a.admits(name, node, at(1))
		p.rule.Node += "-twin"
		a.put(p.rule)
		a.refuses(name, node+"-twin", at(2), "has already joined as node "+node)
		a.node(http.MethodDelete, node)
		a.refuses(name, node+"-twin", at(1), "was already used")
		a.admits(name, node+"-twin", at(2))
		if a.node(http.MethodGet, name+"-b") {
			t.Errorf("%s: a refused host is a node", name)
		}
	}
}

// TestNodeEndsWithAllocation: a node is drained and deleted on Nomad's word, and on no other.
func TestNodeEndsWithAllocation(t *testing.T) {
	t.Parallel()
	a, rule := newAdmissions(t), nomadRule()
	running := func(id string) document {
		a.nomad.Set(id, "run", "running")
		return func(ca.Challenge) string { return a.nomad.JWT(attesttest.NomadClaims(id, time.Now())) }
	}
	awaits := func(node, change string) {
		t.Helper()
		a.audited(node+" "+change, func(r client.AuditRecord) bool {
			return r.Who == "nomad:prod" && slices.Contains(r.Changes, client.AuditChange{Kind: client.KindNode, Name: node, Change: change})
		})
	}
	a.put(rule)
	for _, id := range []string{"purged", "lost", "disconnected"} {
		a.admits("nomad", "nomad-"+id, running(id))
	}
	agent := a.mesh(t, a.admits("nomad", "nomad-a", running("a")))
	renew := func() error {
		key, err := ca.GenerateKey()
		a.ok(err)
		csr, err := ca.NewCSR(key)
		a.ok(err)
		_, err = agent.Sign(t.Context(), &meshpb.SignRequest{Id: spiffe.Node(trustDomain, "nomad-a").String(), Csr: csr})
		return err
	}
	// The agent of a system job keeps the node of its client from one allocation to the next.
	rule.Nomad.KeepNode, rule.Node, rule.Replace = true, "client-{nomad_node_id}", true
	a.put(rule)
	for _, id := range []string{"v1", "v2"} {
		a.admits("nomad", "client-c1", running(id))
		a.nomad.Set(id, "stop", "complete")
	}

	a.nomad.Demand("second")
	if _, err := a.show("nomad", "client-c1", running("v3")); status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "read-job") {
		t.Errorf("Nomad can't be asked: %v", err)
	}
	a.nomad.Set("a", "stop", "running")
	a.nomad.Set("purged", "", "")
	a.nomad.Set("lost", "stop", "lost")
	a.nomad.Set("disconnected", "run", "unknown")
	check.Eventually(t, "a whole round has failed", func() bool { return a.nomad.Refused() > 2 })
	if !a.node(http.MethodGet, "nomad-purged") {
		t.Error("a node was deleted while Nomad gave no answer")
	}
	a.ok(os.WriteFile(a.tokenFile, []byte("second"), 0o600))
	awaits("nomad-purged", "deleted")
	awaits("nomad-lost", "deleted")
	awaits("nomad-a", "drained")
	a.ok(renew()) // it may finish its work

	a.nomad.Set("a", "stop", "complete")
	awaits("nomad-a", "deleted")
	if reason, _ := meshpb.ReasonOf(renew()); reason != meshpb.ReasonNodeUnknown {
		t.Errorf("the node of an ended allocation asks for a certificate: %q", reason)
	}
	for _, node := range []string{"client-c1", "nomad-disconnected"} {
		if !a.node(http.MethodGet, node) {
			t.Errorf("%s was deleted", node)
		}
	}
}
