package ca_test

import (
	"crypto/x509"
	"errors"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
)

func TestCachedPathDoesNotChangeVerdict(t *testing.T) {
	now := time.Now()
	ours := newAuthority(t, home)

	// The issuers are more restricted than the leaf, whose own checks would otherwise hide a stale entry.
	rootTemplate := *ours.root
	rootTemplate.NotAfter = now.Add(2 * time.Hour)
	root := issue(t, &rootTemplate, &rootTemplate, ours.rootKey.Public(), ours.rootKey)

	issuerTemplate := *ours.intermediate
	issuerTemplate.NotBefore = now.Add(time.Minute)
	issuerTemplate.ExtKeyUsage = []x509.ExtKeyUsage{asClient}
	issuer := issue(t, &issuerTemplate, root, ours.key.Public(), ours.rootKey)

	bundle, err := ca.NewBundle(home, root, newAuthority(t, home).root)
	if err != nil {
		t.Fatal(err)
	}

	leaf := ours.leaf(t, web).Chain()[0]
	chain := ca.Chain{leaf, issuer}
	forged := newAuthority(t, home).chain(t, leafTemplate(web), leaf.PublicKey)
	valid := now.Add(time.Hour)

	for _, row := range []verifyCase{
		{"unchanged", bundle, chain, valid, asClient, nil},
		{"issuer not yet valid", bundle, chain, now, asClient, ca.ErrNotYetValid},
		{"root expired", bundle, chain, root.NotAfter.Add(time.Second), asClient, ca.ErrExpired},
		{"usage forbidden by the issuer", bundle, chain, valid, asServer, ca.ErrUntrusted},
		{"leaf revoked", bundle.Revoke(ca.KeyOf(leaf)), chain, valid, asClient, ca.ErrRevoked},
		{"issuer revoked", bundle.Revoke(ca.KeyOf(issuer).Within(home)), chain, valid, asClient, ca.ErrRevoked},
		{"root removed", bundle.Without(home, ca.KeyOf(root)), chain, valid, asClient, ca.ErrUntrusted},
		{"issuer missing", bundle, chain[:1], valid, asClient, ca.ErrUntrusted},
		{"issuer replaced", bundle, ca.Chain{leaf, forged[1]}, valid, asClient, ca.ErrUntrusted},
		{"leaf forged", bundle, ca.Chain{forged[0], issuer}, valid, asClient, ca.ErrUntrusted},
	} {
		_, path, err := ca.VerifyPeer(bundle, chain.DER(), valid, asClient, ca.AcceptAny)
		if err != nil || len(path) != 3 || !path[2].Equal(root) {
			t.Fatalf("before %s: got %d certificates and error %v, want the path to the root", row.name, len(path), err)
		}

		_, _, err = ca.VerifyPeer(row.bundle, row.chain.DER(), row.at, row.usage, ca.AcceptAny)
		if !errors.Is(err, row.want) {
			t.Errorf("%s: error %v, want %v", row.name, err, row.want)
		}
	}
}
