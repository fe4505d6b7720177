package rpc_test

import (
	"context"
	"crypto"
	"crypto/x509"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/enroll"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/pki"
	"github.com/meshd/meshd/server/pki/rotation"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	forgetAfter = 2 * time.Minute
	// untilStale is long enough for the lease of a silent host to expire.
	untilStale = rpc.DefaultLease + 2*time.Second
)

// allowLevel5 lets the cluster store reusable tokens and ephemeral nodes.
func (c *cluster) allowLevel5() {
	c.update(func(tx *state.Tx) error {
		return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{TrustDomain: trustDomain, FeatureLevel: catalog.FeatureLevel})
	})
}

// groupToken stores a reusable token for ephemeral nodes named vm-*, after applying changes to it, and returns its secret.
func (c *cluster) groupToken(changes ...func(*acl.JoinToken)) []byte {
	c.tb.Helper()
	c.allowLevel5()
	token, secret, err := acl.NewJoinToken("", []string{"web"}, 0, false, time.Now())
	check.NoError(c.tb, err)
	token.NamePrefix, token.MaxUses, token.ForgetAfter = "vm-", 100, catalog.Duration(forgetAfter)
	for _, change := range changes {
		change(&token)
	}
	c.update(func(tx *state.Tx) error { return state.JoinTokens.Put(tx, acl.Hash(secret), token) })
	return secret
}

// A credential completes a join request.
type credential func(*meshpb.JoinRequest)

func withSecret(secret []byte) credential {
	return func(req *meshpb.JoinRequest) { req.Secret = secret }
}

// enroll joins with a new key, and returns the certificate or the reason for the rejection.
func (c *cluster) enroll(node string, credentials ...credential) (*ca.Leaf, meshpb.Reason) {
	c.tb.Helper()
	who := newIdentity(c.tb)
	req := &meshpb.JoinRequest{FeatureLevel: catalog.FeatureLevel, Csr: who.csr, Node: node}
	for _, add := range credentials {
		add(req)
	}
	if _, err := c.rpc.Join(context.Background(), req); err != nil {
		reason, _ := meshpb.ReasonOf(err)
		return nil, reason
	}
	res, err := c.rpc.Join(context.Background(), req) // as after a lost response
	check.NoError(c.tb, err)
	return who.leaf(c.tb, res.GetChain()), ""
}

func (c *cluster) admitted(node string, credentials ...credential) *ca.Leaf {
	c.tb.Helper()
	leaf, reason := c.enroll(node, credentials...)
	if leaf == nil {
		c.tb.Fatalf("node %s was rejected: %s", node, reason)
	}
	return leaf
}

func (c *cluster) rejected(want meshpb.Reason, node string, credentials ...credential) {
	c.tb.Helper()
	if _, got := c.enroll(node, credentials...); got != want {
		c.tb.Errorf("joining as %s: %q, want %q", node, got, want)
	}
}

// visit connects a host and registers an instance. The host then falls silent. It returns the reason if the host is rejected.
func (c *cluster) visit(leaf *ca.Leaf) meshpb.Reason {
	c.tb.Helper()
	ctx := as(context.Background(), leaf)
	s, err := c.tryPipe(ctx, &meshpb.Hello{FeatureLevel: catalog.FeatureLevel, Session: "s", Address: "10.0.0.1:7443"})
	if err != nil {
		reason, _ := meshpb.ReasonOf(err)
		return reason
	}
	defer s.hangUp()
	_, err = c.rpc.Register(ctx, &meshpb.RegisterRequest{Registrations: []*meshpb.Registration{definition(c.tb, leaf.ID().Name, web("w"), catalog.HealthPassing)}})
	check.NoError(c.tb, err)
	return ""
}

func (c *cluster) mustVisit(leaf *ca.Leaf, want meshpb.Reason) {
	c.tb.Helper()
	if got := c.visit(leaf); got != want {
		c.tb.Fatalf("node %s connects: %q, want %q", leaf.ID().Name, got, want)
	}
}

func (c *cluster) expectNodes(when string, want ...string) {
	c.tb.Helper()
	if got := state.Nodes.Keys(c.state.Snapshot()); !slices.Equal(got, want) {
		c.tb.Fatalf("%s: nodes %v, want %v", when, got, want)
	}
}

func (c *cluster) shutDown(leaf *ca.Leaf) {
	c.tb.Helper()
	_, err := c.rpc.Goodbye(as(context.Background(), leaf), &meshpb.GoodbyeRequest{Session: "s", Shutdown: true})
	check.NoError(c.tb, err)
}

func (c *cluster) revoke(node string) client.Revoked {
	c.tb.Helper()
	revoked, err := pki.PKI{State: c.state}.Revoke(context.Background(), "test", client.RevokeRequest{Node: node})
	check.NoError(c.tb, err)
	return revoked
}

func TestForgottenHostRejoins(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, c *cluster) { //nolint:thelper // the body of the test
		c.mustVisit(c.join("pet", "web"), "")
		leaf := c.admitted("vm-a", withSecret(c.groupToken(func(t *acl.JoinToken) { t.Node, t.NamePrefix, t.MaxUses = "vm-a", "", 0 })))
		c.mustVisit(leaf, "")
		c.update(func(tx *state.Tx) error { return state.NodeDrains.Put(tx, "vm-a", state.Drain{By: "operator"}) })
		wait(forgetAfter)
		c.mustVisit(leaf, "") // which restarts the timer
		wait(forgetAfter)
		c.expectNodes("before the time is up", "pet", "vm-a")
		wait(untilStale + 2*time.Second)
		c.expectNodes("afterward", "pet")
		s := c.state.Snapshot()
		certificates, err := pki.Certificates(s, "", time.Now())
		check.NoError(t, err)
		for what, n := range map[string]int{
			"instances": state.Instances.Len(s), "identities": state.NodeIdentities.Len(s), "statuses": state.NodeStatuses.Len(s), "leases": state.Leases.Len(s),
			"certificates": len(certificates.Certificates), "drains and timers": 1 + state.NodeDrains.Len(s) + state.ForgetTimers.Len(s),
		} {
			if n != 1 {
				t.Errorf("%d %s are left over", n-1, what)
			}
		}
		wait(acl.DefaultJoinTTL)
		c.mustVisit(leaf, "")
		c.expectNodes("after the host came back", "pet", "vm-a")
		if s := c.state.Snapshot(); state.NodeDrains.Len(s) != 1 || state.ForgottenNodes.Len(s) != 0 || state.Instances.Len(s) != 2 {
			t.Error("the node is not back as it was, with its drain")
		}
	})
}

func TestShutdownForgetsAtOnce(t *testing.T) {
	t.Parallel()
	bubble(t, func(_ *testing.T, c *cluster) {
		token := withSecret(c.groupToken())
		c.update(func(tx *state.Tx) error {
			return state.Nodes.Put(tx, "vm-declared", catalog.Node{Name: "vm-declared", Services: []string{"web"}})
		})
		leaves := []*ca.Leaf{c.admitted("vm-a", token), c.admitted("vm-declared", token)}
		for range 2 { // with a reboot
			for _, leaf := range leaves {
				c.mustVisit(leaf, "")
				c.shutDown(leaf)
			}
			wait(2 * time.Second)
			c.expectNodes("after the shutdown", "vm-declared")
			if !c.state.Snapshot().Forgotten("vm-declared") {
				c.tb.Error("the host of the declared node is not forgotten")
			}
		}
	})
}

func TestForgottenHostStaysOut(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, c *cluster) { //nolint:thelper // the body of the test
		token, leaves := withSecret(c.groupToken()), map[string]*ca.Leaf{}
		for _, node := range []string{"vm-revoked", "vm-deleted", "vm-reused", "vm-revoked-first"} {
			leaves[node] = c.admitted(node, token)
			c.mustVisit(leaves[node], "")
		}
		c.revoke("vm-revoked-first")
		wait(untilStale + forgetAfter + 2*time.Second)
		c.expectNodes("after the timer")
		if revoked := c.revoke("vm-revoked"); len(revoked.Certificates) != 1 || len(revoked.Warnings) != 1 {
			t.Errorf("revoking a forgotten node: %+v, want its certificate and a warning about the token", revoked)
		}
		c.update(func(tx *state.Tx) error { _, err := tx.DeleteForgotten("vm-deleted"); return err })
		c.rejected(meshpb.ReasonNotPermitted, "vm-reused", withSecret(c.groupToken(func(t *acl.JoinToken) {
			t.Services, t.Sponsor = []string{"shop/*"}, &acl.Sponsor{Name: "shop", Services: []string{"shop/*"}}
		})))
		c.admitted("vm-reused", token)
		for node, want := range map[string]meshpb.Reason{
			"vm-revoked": meshpb.ReasonNodeRevoked, "vm-revoked-first": meshpb.ReasonNodeRevoked, "vm-deleted": meshpb.ReasonNodeUnknown, "vm-reused": meshpb.ReasonNodeReplaced,
		} {
			c.mustVisit(leaves[node], want)
			c.rejected(meshpb.ReasonTokenUnknown, node, withPrevious(t, leaves[node]))
		}
		c.rejected(meshpb.ReasonNodeRevoked, "vm-revoked", token)
		c.expectNodes("in the end", "vm-reused")
	})
}

func TestForgetTimerPauses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(context.Background())
		var follows, isolated atomic.Bool
		c, stopped := startIn(ctx, t, rpc.Config{
			Leads: func() bool { return !follows.Load() },
			Quorum: func() time.Duration {
				if isolated.Load() {
					return time.Minute
				}
				return 0
			},
		}, store.NewMemory(), newAuthority(t))
		defer stopped()
		defer cancel()
		token := withSecret(c.groupToken())
		c.mustVisit(c.admitted("vm-a", token), "")
		wait(untilStale + forgetAfter/2)
		for _, outage := range []*atomic.Bool{&follows, &isolated} {
			outage.Store(true)
			wait(2 * forgetAfter)
			outage.Store(false)
			wait(2 * time.Second)
			c.expectNodes("after an outage", "vm-a")
		}
		var group []string
		for i := range 7 {
			group = append(group, fmt.Sprint("vm-group-", i))
			c.mustVisit(c.admitted(group[i], token), "")
		}
		wait(2 * forgetAfter)
		c.expectNodes("during a quarantine", append([]string{"vm-a"}, group...)...)
		c.rpc.ReleaseNodes()
		wait(forgetAfter * 2 / 3) // the timer resumes from its checkpoint, and doesn't start over
		c.expectNodes("after the quarantine", group...)
	})
}

func TestFailedWriteDoesNotBlockForgetting(t *testing.T) {
	t.Parallel()
	bubble(t, func(_ *testing.T, c *cluster) {
		token := withSecret(c.groupToken())
		stuck, other := c.admitted("vm-a", token), c.admitted("vm-b", token)
		c.mustVisit(stuck, "")
		c.mustVisit(other, "")
		// Each drain fits in a transaction, but the tombstone that holds both doesn't.
		drain := state.Drain{By: "operator", Reason: strings.Repeat("x", store.MaxBytes*2/3)}
		key := catalog.InstanceKey{Service: catalog.Name{Namespace: catalog.DefaultNamespace, Name: "web"}, Node: "vm-a", ID: "w"}
		c.update(func(tx *state.Tx) error { return state.NodeDrains.Put(tx, "vm-a", drain) })
		c.update(func(tx *state.Tx) error { return state.InstanceDrains.Put(tx, key, drain) })
		c.shutDown(stuck)
		c.shutDown(other)
		wait(5 * time.Second)
		c.expectNodes("after the shutdown", "vm-a")
	})
}

func TestTombstonesAreBounded(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, c *cluster) { //nolint:thelper // the body of the test
		busy := func(creator string) credential { // one team with several API tokens
			return withSecret(c.groupToken(func(t *acl.JoinToken) {
				t.Sponsor = &acl.Sponsor{Name: creator, Team: "busy", Services: []string{"default/web"}}
			}))
		}
		for i, token := range []credential{withSecret(c.groupToken()), busy("token:a"), busy("token:b"), busy("token:c")} {
			leaf := c.admitted(fmt.Sprint("vm-", i), token)
			c.mustVisit(leaf, "")
			c.shutDown(leaf)
			wait(2 * time.Second)
		}
		check.NoError(t, enroll.SweepForgotten(t.Context(), c.state, time.Now(), 2))
		if got := state.ForgottenNodes.Keys(c.state.Snapshot()); !slices.Equal(got, []string{"vm-0", "vm-3"}) {
			t.Errorf("tombstones %v, want the quiet group's and the busy group's newest", got)
		}
		check.NoError(t, enroll.SweepForgotten(t.Context(), c.state, time.Now().Add(ca.NodeTTL), 2))
		if n := state.ForgottenNodes.Len(c.state.Snapshot()); n != 0 {
			t.Errorf("%d tombstones outlive their certificates", n)
		}
	})
}

func TestReusableToken(t *testing.T) {
	t.Parallel()
	bubble(t, func(_ *testing.T, c *cluster) {
		token := withSecret(c.groupToken(func(t *acl.JoinToken) { t.MaxUses, t.ForgetAfter = 2, 0 }))
		c.update(func(tx *state.Tx) error {
			return state.Nodes.Put(tx, "vm-db", catalog.Node{Name: "vm-db", Services: []string{"db"}})
		})
		c.rejected(meshpb.ReasonTokenNode, "db-1", token)
		c.rejected(meshpb.ReasonNotPermitted, "vm-db", token)
		c.mustVisit(c.admitted("vm-1", token), "")
		wait(untilStale)
		c.rejected(meshpb.ReasonNameInUse, "vm-1", token)
		c.admitted("vm-2", token)
		c.rejected(meshpb.ReasonTokenUsed, "vm-3", token)
		late := withSecret(c.groupToken())
		if n := len(c.state.Snapshot().PendingJoinTokens("", time.Now())); n != 0 {
			c.tb.Errorf("revoking a leaf, which names no node, would revoke %d reusable tokens", n)
		}
		wait(acl.DefaultJoinTTL)
		c.rejected(meshpb.ReasonTokenExpired, "vm-3", late)
	})
}

// hostRule stores an X.509 join rule after applying change to it, and returns a credential for any name. Each use has a new host key.
func (c *cluster) hostRule(t *testing.T, name string, change func(*catalog.JoinRule)) credential {
	t.Helper()
	c.allowLevel5()
	root, issue := hostCA(t, "Fleet CA", newIdentity(t).key)
	rule := catalog.JoinRule{Name: name, X509: &catalog.X509Proof{CAPEM: pemOf(root.Raw)}, Node: "{host}", Services: []string{"web"}}
	change(&rule)
	c.rule(t, rule)
	return func(req *meshpb.JoinRequest) {
		key := newIdentity(t).key
		signed := ca.HostProof{Rule: name, Node: req.GetNode(), Roots: c.authority.Bundle().Hash(trustDomain), CSR: req.GetCsr(), Time: time.Now()}
		signature, err := signed.Sign(key)
		check.NoError(t, err)
		chain := [][]byte{issue(req.GetNode()+".example.com", key, x509.ExtKeyUsageClientAuth)}
		req.Rule, req.Certificate = name, &meshpb.HostCertificate{Chain: chain, Time: signed.Time.Unix(), Signature: signature}
	}
}

func TestTakeover(t *testing.T) {
	t.Parallel()
	for name, create := range map[string]func(*testing.T, *cluster, string) credential{
		"token": func(_ *testing.T, c *cluster, _ string) credential {
			return withSecret(c.groupToken(func(t *acl.JoinToken) { t.Takeover, t.ForgetAfter = true, 0 }))
		},
		"rule": func(t *testing.T, c *cluster, name string) credential {
			t.Helper()
			return c.hostRule(t, name, func(r *catalog.JoinRule) { r.Takeover = true })
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			bubble(t, func(t *testing.T, c *cluster) { //nolint:thelper // the body of the test
				own, other := create(t, c, "own"), create(t, c, "other")
				first := c.admitted("vm-a", own)
				c.rejected(meshpb.ReasonNotStale, "vm-a", own) // the first host is about to connect
				c.mustVisit(first, "")
				c.rejected(meshpb.ReasonNotStale, "vm-a", own)
				c.update(func(tx *state.Tx) error {
					return state.Nodes.Put(tx, "vm-a", catalog.Node{Name: "vm-a", Services: []string{"web", "db"}})
				})
				wait(untilStale)
				c.rejected(meshpb.ReasonNameInUse, "vm-a", other)
				second := c.admitted("vm-a", own)
				c.rejected(meshpb.ReasonNotStale, "vm-a", own)
				s := c.state.Snapshot()
				if node, _ := state.Nodes.Get(s, "vm-a"); !slices.Equal(node.Value.Services, []string{"web"}) || state.Instances.Len(s) != 0 {
					t.Errorf("the new host inherits %v and %d instances", node.Value.Services, state.Instances.Len(s))
				}
				c.mustVisit(first, meshpb.ReasonNodeReplaced)
				c.mustVisit(second, "")
				c.shutDown(second)
				wait(time.Millisecond) // hosts are told apart by when they joined
				third := c.admitted("vm-a", own)
				revoked := ca.Bundle{}.Revoke(c.state.Snapshot().RevokedKeys()...)
				for i, leaf := range []*ca.Leaf{first, second, third} {
					if got := revoked.IsRevoked(ca.KeyOf(leaf.Chain()[0])); got != (i < 2) {
						t.Errorf("host %d is revoked: %v", i+1, got)
					}
				}
				c.revoke("vm-a")
				wait(2 * time.Minute)
				c.rejected(meshpb.ReasonNodeRevoked, "vm-a", own)

				c.update(func(tx *state.Tx) error {
					return state.Nodes.Put(tx, "vm-b", catalog.Node{Name: "vm-b", Services: []string{"web"}})
				})
				c.mustVisit(c.admitted("vm-b", own), "")
				wait(untilStale)
				c.rejected(meshpb.ReasonNameInUse, "vm-b", own) // a user created that node
			})
		})
	}
}

// withPrevious proves that the host has the key of an earlier node certificate.
func withPrevious(t *testing.T, leaf *ca.Leaf) credential {
	t.Helper()
	return func(req *meshpb.JoinRequest) {
		signer, ok := leaf.TLS().PrivateKey.(crypto.Signer)
		if !ok {
			t.Fatal("the key can't sign")
		}
		signature, err := ca.HostProof{Node: req.GetNode(), CSR: req.GetCsr()}.Sign(signer)
		check.NoError(t, err)
		req.Previous = &meshpb.HostCertificate{Chain: leaf.Chain().DER(), Signature: signature}
	}
}

// A group's token is replaced from time to time, and the new one can't take over the old one's nodes.
func TestRecreatedHostWaitsForAnEphemeralName(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, c *cluster) { //nolint:thelper // the body of the test
		plain, takeover := withSecret(c.groupToken()), withSecret(c.groupToken(func(t *acl.JoinToken) { t.Takeover = true }))
		c.mustVisit(c.admitted("vm-a", withSecret(c.groupToken())), "")
		c.rejected(meshpb.ReasonNameInUse, "vm-a", plain)
		c.rejected(meshpb.ReasonNotStale, "vm-a", takeover)
		wait(untilStale)
		c.rejected(meshpb.ReasonNotStale, "vm-a", plain)
		wait(2 * forgetAfter)
		c.mustVisit(c.admitted("vm-a", takeover), "")
	})
}

func TestHostReturnsWithItsPreviousKey(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, c *cluster) { //nolint:thelper // the body of the test
		rule := c.hostRule(t, "fleet", func(*catalog.JoinRule) {})
		old, neighbor := c.admitted("vm-a", rule), c.admitted("vm-b", rule)
		c.rejected(meshpb.ReasonNameInUse, "vm-a", rule)
		c.rejected(meshpb.ReasonNodeReplaced, "vm-a", rule, withPrevious(t, neighbor))
		c.rejected(meshpb.ReasonBadRequest, "vm-a", rule, withPrevious(t, neighbor), func(req *meshpb.JoinRequest) { req.Previous.Chain = old.Chain().DER() })
		c.rejected(meshpb.ReasonTokenUnknown, "vm-a", withPrevious(t, old)) // it is not forgotten, and has missed no rotation
		wait(time.Second)
		c.mustVisit(c.admitted("vm-a", rule, withPrevious(t, old)), "")
		c.update(func(tx *state.Tx) error { state.Nodes.Delete(tx, "vm-b"); return nil })
		c.rejected(meshpb.ReasonNodeUnknown, "vm-b", rule, withPrevious(t, neighbor))

		forgotten := c.admitted("vm-c", withSecret(c.groupToken()))
		c.mustVisit(forgotten, "")
		c.shutDown(forgotten)
		wait(2 * time.Second)
		c.mustVisit(c.admitted("vm-c", withPrevious(t, forgotten)), "")
	})
}

func TestEmergencyRotationEndsRejoiningForGood(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, c *cluster) { //nolint:thelper // the body of the test
		forgotten := c.admitted("vm-a", withSecret(c.groupToken()))
		c.mustVisit(forgotten, "")
		c.shutDown(forgotten)
		wait(2 * time.Second)
		c.update(func(tx *state.Tx) error { // an ordinary rotation has followed the emergency
			return state.Trusts.Put(tx, state.Singleton{}, rotation.Trust{LastEmergency: time.Now(), Rotation: rotation.Rotation{Phase: rotation.Done}})
		})
		c.rejected(meshpb.ReasonTokenUnknown, "vm-a", withPrevious(t, forgotten))
	})
}

func TestRestoreDoesNotUndoATakeover(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, c *cluster) { //nolint:thelper // the body of the test
		token := withSecret(c.groupToken(func(t *acl.JoinToken) { t.Takeover = true }))
		old := c.admitted("vm-a", token)
		c.mustVisit(old, "")
		c.shutDown(old)
		wait(2 * time.Second)
		tombstone, _ := state.ForgottenNodes.Get(c.state.Snapshot(), "vm-a")
		c.admitted("vm-a", token)
		c.update(func(tx *state.Tx) error { // as a restore does: it keeps the revocations
			state.Nodes.Delete(tx, "vm-a")
			state.NodeIdentities.Delete(tx, "vm-a")
			return state.ForgottenNodes.Put(tx, "vm-a", tombstone.Value)
		})
		c.mustVisit(old, meshpb.ReasonNodeUnknown)
		c.rejected(meshpb.ReasonTokenUnknown, "vm-a", withPrevious(t, old))
	})
}

func TestHostCatchesUpAfterACrossSignedRotation(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, c *cluster) { //nolint:thelper // the body of the test
		c.allowLevel5()
		leaves := map[string]*ca.Leaf{}
		for _, node := range []string{"vm-a", "vm-revoked", "vm-deleted"} {
			leaves[node] = c.join(node, "web")
		}
		c.revoke("vm-revoked")
		c.update(func(tx *state.Tx) error { state.Nodes.Delete(tx, "vm-deleted"); return nil })
		wait(time.Second)
		// The stored trust stands in for a rotation: it lists the root that signed the leaves as retired.
		root := c.authority.Bundle().Roots(trustDomain)[0].Raw
		crossed, own := rotation.Authority{Before: root, Cross: root}, withPrevious(t, leaves["vm-a"])
		setTrust := func(trust rotation.Trust) {
			c.update(func(tx *state.Tx) error { return state.Trusts.Put(tx, state.Singleton{}, trust) })
		}
		for _, trust := range []rotation.Trust{
			{Signer: rotation.Authority{Before: root}},
			{Signer: crossed, LastEmergency: time.Now()},
			{Signer: crossed, Rotation: rotation.Rotation{Options: rotation.Options{Emergency: true}}},
		} {
			setTrust(trust)
			c.rejected(meshpb.ReasonTokenUnknown, "vm-a", own)
		}
		setTrust(rotation.Trust{Signer: crossed})
		for _, node := range []string{"vm-revoked", "vm-deleted"} {
			c.rejected(meshpb.ReasonTokenUnknown, node, withPrevious(t, leaves[node]))
		}
		c.mustVisit(c.admitted("vm-a", own), "")
		c.rejected(meshpb.ReasonTokenUnknown, "vm-a", own) // the host has replaced that key
	})
}
