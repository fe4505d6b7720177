package rpc_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"math/big"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
)

// An issuer signs what platforms say of their hosts.
type issuer struct {
	t    *testing.T
	key  *rsa.PrivateKey
	kid  string
	asks atomic.Int32
	away atomic.Bool
	*httptest.Server
}

func newIssuer(t *testing.T) *issuer {
	t.Helper()
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	i := &issuer{t: t, key: key, kid: "one"}
	i.Server = httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		i.asks.Add(1)
		if i.away.Load() {
			w.WriteHeader(http.StatusBadGateway)
			return
		}
		_, _ = w.Write([]byte(i.jwks()))
	}))
	t.Cleanup(i.Close)
	return i
}

func (i *issuer) jwks() string {
	i.t.Helper()
	data, err := json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: i.key.Public(), KeyID: i.kid, Use: "sig", Algorithm: "RS256"}}})
	if err != nil {
		i.t.Fatal(err)
	}
	// Issuers publish keys that others need, too.
	return strings.Replace(string(data), "[", `[{"kty":"AKP","kid":"new","alg":"ML-DSA-44","pub":"AA"},{"kty":"EC","crv":"secp256k1","x":"AA","y":"AA"},`, 1)
}

func pemOf(der []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
}

// token signs claims, which change alters first; nil removes one.
func (i *issuer) token(algorithm jose.SignatureAlgorithm, key any, kid string, change map[string]any) string {
	i.t.Helper()
	claims := map[string]any{
		"iss": "https://nomad.example.com", "aud": []string{"mesh", "other"}, "sub": "global:batch:report:report:mesh:mesh",
		"exp": time.Now().Add(10 * time.Minute).Unix(), "iat": time.Now().Unix(), "nomad_namespace": "batch", "nomad_job_id": "report",
		"extra": map[string]any{"host": "vm-7"}, "jti": i.t.Name(),
	}
	for name, value := range change {
		if claims[name] = value; value == nil {
			delete(claims, name)
		}
	}
	payload, err := json.Marshal(claims)
	if err != nil {
		i.t.Fatal(err)
	}
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: algorithm, Key: jose.JSONWebKey{Key: key, KeyID: kid}}, nil)
	if err != nil {
		i.t.Fatal(err)
	}
	signed, err := signer.Sign(payload)
	if err != nil {
		i.t.Fatal(err)
	}
	text, err := signed.CompactSerialize()
	if err != nil {
		i.t.Fatal(err)
	}
	return text
}

func (i *issuer) good(change map[string]any) string { return i.token(jose.RS256, i.key, i.kid, change) }

func (c *cluster) rule(t *testing.T, r catalog.JoinRule) {
	t.Helper()
	if err := r.Validate(); err != nil {
		t.Fatal(err)
	}
	c.update(func(tx *state.Tx) error { return state.JoinRules.Put(tx, r.Name, r) })
}

// TestJoinByJWT: a host joins by what its platform says of it, and each flaw is refused
// with its own cause.
func TestJoinByJWT(t *testing.T) {
	t.Parallel()
	c := start(t, rpc.Config{})
	c.listen()
	client := c.dial(nil)
	i := newIssuer(t)
	proof := catalog.JWTProof{Issuer: "https://nomad.example.com", Audience: "mesh", JWKSURL: i.URL, CAPEM: pemOf(i.Certificate().Raw)}
	rule := catalog.JoinRule{
		Name: "nomad", JWT: &proof, Match: map[string]string{"nomad_namespace": "batch", "sub": "global:*"},
		Node: "{extra.host}", Services: []string{"{nomad_namespace}/{nomad_job_id}", "web"},
	}
	c.rule(t, rule)
	inline := rule
	inline.Name, inline.JWT = "inline", &catalog.JWTProof{Audience: "mesh", JWKS: i.jwks()}
	c.rule(t, inline)

	who := newIdentity(t)
	request := func(jwt, node, rule string, csr []byte) error {
		_, err := client.Join(t.Context(), &meshpb.JoinRequest{FeatureLevel: catalog.FeatureLevel, Rule: rule, Jwt: jwt, Csr: csr, Node: node})
		return err
	}
	first := i.good(nil)
	for range 2 { // the answer may have been lost
		if err := request(first, "vm-7", "nomad", who.csr); err != nil {
			t.Fatal(err)
		}
	}
	node, _ := state.Nodes.Get(c.state.Snapshot(), "vm-7")
	if diff := cmp.Diff(catalog.Node{Name: "vm-7", Services: []string{"batch/report", "web"}}, node.Value); diff != "" {
		t.Errorf("-want +got\n%s", diff)
	}

	unsigned := strings.Split(i.good(nil), ".")
	unsigned[0], unsigned[2] = "eyJhbGciOiJub25lIn0", ""
	stranger, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	public := x509.MarshalPKCS1PublicKey(&i.key.PublicKey)
	host := func(name string) map[string]any {
		return map[string]any{"extra": map[string]any{"host": name}, "jti": name}
	}
	with := func(name string, value any) map[string]any {
		m := host("vm-8")
		m[name] = value
		return m
	}
	for _, row := range []struct {
		name, jwt, node string
		code            codes.Code
		says            string
	}{
		{"reused", first, "vm-7", codes.Unauthenticated, "was already used"},
		{"another host's", i.good(host("vm-9")), "vm-8", codes.Unauthenticated, "is for node vm-9, not vm-8"},
		{"name in use", i.good(map[string]any{"jti": "again"}), "vm-7", codes.AlreadyExists, "set replace in join rule nomad"},
		{"no algorithm", strings.Join(unsigned, "."), "vm-8", codes.Unauthenticated, "not a JWT with a public-key signature"},
		{"the public key as a secret", i.token(jose.HS256, public, i.kid, host("vm-8")), "vm-8", codes.Unauthenticated, "not a JWT with a public-key signature"},
		{"another key", i.token(jose.RS256, stranger, i.kid, host("vm-8")), "vm-8", codes.Unauthenticated, "the token's signature does not match any of the issuer's keys"},
		{"unknown key", i.token(jose.RS256, stranger, "two", host("vm-8")), "vm-8", codes.Unauthenticated, `key "two", which the issuer doesn't publish`},
		{"audience", i.good(with("aud", "nomadproject.io")), "vm-8", codes.Unauthenticated, "the token's audience is"},
		{"issuer", i.good(with("iss", "https://evil.example.com")), "vm-8", codes.Unauthenticated, "the token's issuer is"},
		{"expired", i.good(with("exp", time.Now().Add(-2*time.Minute).Unix())), "vm-8", codes.Unauthenticated, "the token expired at"},
		{"for ever", i.good(with("exp", nil)), "vm-8", codes.Unauthenticated, "the token never expires"},
		{"for long", i.good(with("exp", time.Now().Add(48*time.Hour).Unix())), "vm-8", codes.Unauthenticated, "expires within 24h"},
		{"too early", i.good(with("nbf", time.Now().Add(time.Hour).Unix())), "vm-8", codes.Unauthenticated, "not valid yet"},
		{"another namespace", i.good(with("nomad_namespace", "shop")), "vm-8", codes.Unauthenticated, `claim nomad_namespace is "shop", expected "batch"`},
		{"a pattern as a name", i.good(with("nomad_job_id", "*")), "vm-8", codes.Unauthenticated, `claim nomad_job_id is "*"`},
		{"garbage", "a.b.c", "vm-8", codes.Unauthenticated, "not a JWT"},
		{"fine", i.good(host("vm-8")), "vm-8", codes.OK, ""},
	} {
		err := request(row.jwt, row.node, "nomad", newIdentity(t).csr)
		if status.Code(err) != row.code || !strings.Contains(status.Convert(err).Message(), row.says) {
			t.Errorf("%s: %v, want %v and %q", row.name, err, row.code, row.says)
		}
		if row.jwt != "" && err != nil && strings.Contains(err.Error(), row.jwt) {
			t.Errorf("%s: the error quotes the token", row.name)
		}
	}
	if n := i.asks.Load(); n > 2 {
		t.Errorf("the issuer was asked %d times for its keys", n)
	}
	if err := request(i.good(host("vm-10")), "vm-10", "inline", newIdentity(t).csr); err != nil {
		t.Errorf("keys in the rule: %v", err)
	}
	if err := request(i.good(host("vm-11")), "vm-11", "nobody", newIdentity(t).csr); status.Code(err) != codes.Unauthenticated {
		t.Errorf("a rule that does not exist: %v", err)
	}
	away := newIssuer(t)
	away.away.Store(true)
	rule.Name, rule.JWT = "away", &catalog.JWTProof{Audience: "mesh", JWKSURL: away.URL, CAPEM: pemOf(away.Certificate().Raw)}
	c.rule(t, rule)
	err = request(away.good(host("vm-11")), "vm-11", "away", newIdentity(t).csr)
	if reason, _ := meshpb.ReasonOf(err); status.Code(err) != codes.Unavailable || reason != meshpb.ReasonIssuer {
		t.Errorf("an issuer that is away: %v", err)
	}
}

// hostCA signs certificates as an organisation's own CA does.
func hostCA(t *testing.T, name string, signer crypto.Signer) (root *x509.Certificate, issue func(names string, key crypto.Signer, usage ...x509.ExtKeyUsage) []byte) {
	t.Helper()
	serial := int64(0)
	sign := func(template, parent *x509.Certificate, key crypto.PublicKey) []byte {
		serial++
		template.SerialNumber, template.NotBefore, template.NotAfter = big.NewInt(serial), time.Now().Add(-time.Hour), time.Now().Add(time.Hour)
		der, err := x509.CreateCertificate(rand.Reader, template, parent, key, signer)
		if err != nil {
			t.Fatal(err)
		}
		return der
	}
	template := &x509.Certificate{Subject: pkix.Name{CommonName: name}, IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign}
	root, err := x509.ParseCertificate(sign(template, template, signer.Public()))
	if err != nil {
		t.Fatal(err)
	}
	return root, func(names string, key crypto.Signer, usage ...x509.ExtKeyUsage) []byte {
		if name, only := strings.CutPrefix(names, "CN="); only {
			return sign(&x509.Certificate{Subject: pkix.Name{CommonName: name}, ExtKeyUsage: usage}, root, key.Public())
		}
		all := strings.Fields(names)
		return sign(&x509.Certificate{Subject: pkix.Name{CommonName: all[0]}, DNSNames: all, ExtKeyUsage: usage}, root, key.Public())
	}
}

// TestJoinByCertificate: a host joins by the certificate that it has of another CA.
func TestJoinByCertificate(t *testing.T) {
	t.Parallel()
	c := start(t, rpc.Config{})
	c.listen()
	client := c.dial(nil)
	ec, err := ecdsa.GenerateKey(elliptic.P384(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	_, ed, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	rs, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	root, issue := hostCA(t, "Fleet CA", ec)
	_, strange := hostCA(t, "Fleet CA", ed)
	c.rule(t, catalog.JoinRule{
		Name: "fleet", X509: &catalog.X509Proof{CAPEM: pemOf(root.Raw)}, Match: map[string]string{"dns": "*.fleet.example.com"}, Node: "{host}", Services: []string{"*"},
	})
	c.rule(t, catalog.JoinRule{
		Name: "old", X509: &catalog.X509Proof{CAPEM: pemOf(root.Raw)}, Match: map[string]string{"common_name": "*.old.example.com"}, Node: "{host}", Services: []string{"*"},
	})
	old := func(p *ca.HostProof, r *meshpb.JoinRequest) { p.Rule, r.Rule = "old", "old" }
	roots := c.authority.Bundle().Hash(trustDomain)
	show := func(cert []byte, key crypto.Signer, node string, change func(*ca.HostProof, *meshpb.JoinRequest)) error {
		who := newIdentity(t)
		signed := ca.HostProof{Rule: "fleet", Node: node, Roots: roots, CSR: who.csr, Time: time.Now()}
		req := &meshpb.JoinRequest{FeatureLevel: catalog.FeatureLevel, Rule: "fleet", Csr: who.csr, Node: node}
		if change != nil {
			change(&signed, req)
		}
		signature, err := signed.Sign(key)
		if err != nil {
			t.Fatal(err)
		}
		req.Certificate = &meshpb.HostCertificate{Chain: [][]byte{cert}, Time: signed.Time.Unix(), Signature: signature}
		_, err = client.Join(t.Context(), req)
		return err
	}
	for name, key := range map[string]crypto.Signer{"vm-ec": ec, "vm-ed": ed, "vm-rsa": rs} {
		if err := show(issue(name+".fleet.example.com", key, x509.ExtKeyUsageClientAuth), key, name, nil); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
	good := issue("vm-a.fleet.example.com", rs, x509.ExtKeyUsageClientAuth)
	for _, row := range []struct {
		name   string
		cert   []byte
		key    crypto.Signer
		node   string
		change func(*ca.HostProof, *meshpb.JoinRequest)
		says   string
	}{
		{"without its key", good, ed, "vm-a", nil, "does not have the certificate's private key"},
		{"another CA of the same name", strange("vm-a.fleet.example.com", rs), rs, "vm-a", nil, "invalid host certificate"},
		{"for servers only", issue("vm-a.fleet.example.com", rs, x509.ExtKeyUsageServerAuth), rs, "vm-a", nil, "must have the extended key usage clientAuth"},
		{"a name that the rule doesn't match", issue("admin.example.com vm-a.fleet.example.com", rs), rs, "admin", nil, "is for node vm-a, not admin"},
		{"another host", good, rs, "vm-b", nil, "is for node vm-a, not vm-b"},
		{"another domain", issue("vm-a.example.com", rs), rs, "vm-a", nil, "claim dns is"},
		{"an old signature", good, rs, "vm-a", func(p *ca.HostProof, _ *meshpb.JoinRequest) { p.Time = p.Time.Add(-10 * time.Minute) }, "synchronize the clocks"},
		{"for another mesh", good, rs, "vm-a", func(p *ca.HostProof, _ *meshpb.JoinRequest) { p.Roots = ca.Hash{1} }, "does not have the certificate's private key"},
		{"for another key", good, rs, "vm-a", func(_ *ca.HostProof, r *meshpb.JoinRequest) { r.Csr = newIdentity(t).csr }, "does not have the certificate's private key"},
		{"fine", good, rs, "vm-a", nil, ""},
		{"one of several names", issue("alias.example.com www.fleet.example.com VM-C.Fleet.Example.com", rs), rs, "vm-c", nil, ""},
		{"only a common name", issue("CN=VM-D.old.example.com", rs), rs, "vm-d", old, ""},
		{"a common name that the rule doesn't match", issue("CN=vm-d.example.com", rs), rs, "vm-d", old, "claim common_name is"},
	} {
		err := show(row.cert, row.key, row.node, row.change)
		if (err != nil) != (row.says != "") || err != nil && status.Code(err) != codes.Unauthenticated || !strings.Contains(status.Convert(err).Message(), row.says) {
			t.Errorf("%s: %v, want %q", row.name, err, row.says)
		}
	}
	if names := state.Nodes.Keys(c.state.Snapshot()); !slices.Equal(names, []string{"vm-a", "vm-c", "vm-d", "vm-ec", "vm-ed", "vm-rsa"}) {
		t.Errorf("nodes %v", names)
	}

	// A revoked key is refused with any certificate, and other keys are not.
	c.update(func(tx *state.Tx) error {
		identity, _ := state.NodeIdentities.Get(tx, "vm-ec")
		return state.RevokedProofs.Put(tx, identity.Value.Attested, state.RevokedProof{Node: "vm-ec"})
	})
	if reason, _ := meshpb.ReasonOf(show(issue("vm-x.fleet.example.com", ec), ec, "vm-x", nil)); reason != meshpb.ReasonNodeRevoked {
		t.Errorf("a revoked key under another name: %q", reason)
	}
	if err := show(issue("vm-x.fleet.example.com", ed), ed, "vm-x", nil); err != nil {
		t.Errorf("another key: %v", err)
	}
}

// TestFirstUseIsKept: that a machine has joined is known as long as it has its node, or its
// proof is valid.
func TestFirstUseIsKept(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, c *cluster) {
		t.Helper()
		c.join("vm-a")
		past := time.Now().AddDate(0, 0, -2)
		tokens := map[string]acl.JoinToken{
			"joined": {Machine: "a", Node: "vm-a", Expires: past},
			"valid":  {Machine: "b", Node: "vm-b", Expires: past.AddDate(100, 0, 0)},
			"over":   {Machine: "c", Node: "vm-c", Expires: past},
		}
		for key, token := range tokens {
			c.update(func(tx *state.Tx) error { return state.JoinTokens.Put(tx, key, token) })
		}
		wait(2 * time.Minute)
		for key := range tokens {
			if _, kept := state.JoinTokens.Get(c.state.Snapshot(), key); kept == (key == "over") {
				t.Errorf("%s: kept is %t", key, kept)
			}
		}
	})
}
