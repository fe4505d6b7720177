//go:build integration

package xds_test

import (
	"crypto/tls"
	"math/big"
	"net/http"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/envoytest"
)

// deleteNode revokes certificates of one service as the deletion of their node does.
func (r *rig) deleteNode(name string, certs ...*tls.Certificate) {
	caller := proxy.RevokedCaller{TrustDomain: domain, Namespace: "default", Name: name}
	for _, cert := range certs {
		caller.Keys = append(caller.Keys, ca.KeyOf(cert.Leaf))
		caller.Serials = append(caller.Serials, cert.Leaf.SerialNumber.Text(16))
	}

	r.revoke(caller)
}

func (r *rig) revoke(caller proxy.RevokedCaller) {
	r.plan.Bundle = r.plan.Bundle.Revoke(caller.Keys...)
	r.plan.RevokedCallers = append(r.plan.RevokedCallers, caller)
}

func TestEnvoyIgnoresRevokedCallersThatAPortDenies(t *testing.T) {
	t.Parallel()

	r := newRig(t)
	r.enforce(allow("web"))

	stranger := spiffe.Service(foreign, "default", "web")
	web, batch, remote := r.own.cert(service("web")), r.own.cert(service("batch")), r.strange.cert(stranger)
	session, requests := r.dial(web, "raw", "mesh-tcp"), r.dial(web, "web", "http/1.1")

	if !session.hears("", greeting) || requests.get() != http.StatusOK {
		t.Fatal("web is denied")
	}

	r.deleteNode("batch", batch)
	r.revoke(proxy.RevokedCaller{TrustDomain: foreign, Keys: ca.Keys{ca.KeyOf(remote.Leaf).Within(foreign)}})
	r.enforce(allow("web"))
	time.Sleep(2 * envoytest.Drain)

	if !session.hears("a", "a") || requests.get() != http.StatusOK {
		t.Error("the revocation closed a connection")
	}

	r.stop()

	if !r.dial(web, "raw", "mesh-tcp").hears("", greeting) || !r.passes(web) {
		t.Error("a new connection fails without the agent")
	}

	r.startAgent()
	r.enforce(allow("web"), allow("batch"), allow(stranger.String()))

	if r.passes(batch) || r.passes(remote) {
		t.Error("a later intention admits a revoked key")
	}

	if !r.passes(r.own.cert(service("batch"))) || !r.passes(r.strange.cert(stranger)) {
		t.Error("a valid key is denied")
	}
}

func TestEnvoyServesServerFirstProtocolsAfterANodeDeletion(t *testing.T) {
	t.Parallel()

	r := newRig(t)
	r.enforce(allow("*"))

	sign := func(name string, serial int64) *tls.Certificate {
		return r.own.signSerial(big.NewInt(serial), r.own.root.NotAfter, service(name).String())
	}

	// Serial numbers with an odd number of digits, with the high bit set, and of full length.
	deleted := []*tls.Certificate{sign("web", 0xabc), sign("web", 0xfabc), r.own.cert(service("web"))}

	session := r.dial(deleted[0], "raw", "mesh-tcp")
	if !session.hears("", greeting) {
		t.Fatal("no session")
	}

	r.deleteNode("web", deleted...)
	r.enforce(allow("*"))
	check.Eventually(t, "the deleted node's session is closed", func() bool { return !session.hears("a", "a") })

	for _, cert := range deleted {
		if r.dial(cert, "raw", "mesh-tcp").hears("", greeting) || r.passes(cert) {
			t.Errorf("revoked certificate %x is accepted", cert.Leaf.SerialNumber)
		}
	}

	for _, cert := range []*tls.Certificate{r.own.cert(service("web")), sign("batch", 0xabc)} {
		if c := r.dial(cert, "raw", "mesh-tcp"); !c.hears("", greeting) || !c.hears("a", "a") || !r.passes(cert) {
			t.Errorf("a valid certificate of %s is denied, or gets no greeting", cert.Leaf.URIs)
		}
	}
}

func TestEnvoyRejectsDeletedNodesAroundTheExpressionLimit(t *testing.T) {
	t.Parallel()

	r := newRig(t)
	good := r.own.cert(service("web"))

	// The first batch fits in the expression, and both together don't.
	for _, serverFirst := range []bool{true, false} {
		deleted := make([]*tls.Certificate, 2000)
		for i := range deleted {
			deleted[i] = r.own.cert(service("web"))
		}

		r.deleteNode("web", deleted...)
		r.enforce(allow("web"))

		if r.passes(deleted[len(deleted)-1]) || !r.passes(good) {
			t.Fatal("a revoked key passes, or a valid one doesn't")
		}

		if serverFirst && !r.dial(good, "raw", "mesh-tcp").hears("", greeting) {
			t.Error("a valid certificate gets no greeting")
		}
	}
}
