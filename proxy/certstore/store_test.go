package certstore_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/proxy/certstore"
)

func pair(t *testing.T, name string, curve elliptic.Curve, left time.Duration, hosts ...string) tlscert.Pair {
	t.Helper()
	key, _ := ecdsa.GenerateKey(curve, rand.Reader)
	template := &x509.Certificate{Subject: pkix.Name{CommonName: name}, DNSNames: hosts, NotAfter: time.Now().Add(left)}
	cert, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	der, _ := x509.MarshalPKCS8PrivateKey(key)
	return tlscert.Pair{Name: name, Chain: [][]byte{cert}, Key: der, Default: len(hosts) == 0}
}

func TestChoice(t *testing.T) {
	t.Parallel()
	edge, other, p256 := catalog.Name{Name: "edge"}, catalog.Name{Name: "other"}, elliptic.P256()
	var s certstore.Store
	if s.Set([]tlscert.Bundle{{Gateway: edge, Pairs: []tlscert.Pair{
		{Name: "damaged"},
		pair(t, "wildcard", p256, time.Hour, "*.a.test"),
		pair(t, "unusable", elliptic.P384(), time.Hour, "shop.a.test"),
		pair(t, "expired", p256, -time.Hour, "shop.a.test", "old.a.test", "old.test"),
		pair(t, "exact", p256, time.Hour, "Shop.a.test"),
		pair(t, "default", p256, time.Hour),
	}}}) == nil {
		t.Error("no word of the damaged pair")
	}
	for name, want := range map[string]string{
		"shop.a.test": "exact", "SHOP.A.TEST.": "exact", "x.a.test": "wildcard", "old.a.test": "wildcard", "old.test": "expired",
		"x.y.a.test": "default", "a.test": "default", "": "default",
	} {
		hello := &tls.ClientHelloInfo{ServerName: name, SupportedVersions: []uint16{tls.VersionTLS13}, SignatureSchemes: []tls.SignatureScheme{tls.ECDSAWithP256AndSHA256}}
		if cert, err := s.Certificate(edge, hello); err != nil || cert.Leaf.Subject.CommonName != want {
			t.Errorf("%q does not get %s: %v", name, want, err)
		}
		if _, err := s.Certificate(other, hello); !errors.Is(err, certstore.ErrNoCertificate) {
			t.Errorf("%q at another gateway: %v", name, err)
		}
	}
}

func TestChallengesAreForTheirHostAlone(t *testing.T) {
	t.Parallel()
	edge := catalog.Name{Name: "edge"}
	var s certstore.Store
	if err := s.Set([]tlscert.Bundle{{Gateway: edge, Challenges: []tlscert.Challenge{
		{Type: tlscert.HTTP01, Host: "a.test", Token: "t", KeyAuthorization: "t.k"}, {Type: tlscert.TLSALPN01, Host: "a.test"},
	}}}); err != nil {
		t.Fatal(err)
	}
	for asked, want := range map[[2]string]string{{"A.test:80", "t"}: "t.k", {"b.test", "t"}: "", {"a.test", "u"}: ""} {
		if body, _ := s.HTTPChallenge(edge, asked[0], certstore.ChallengePath+asked[1]); body != want {
			t.Errorf("%q: %q, want %q", asked, body, want)
		}
	}
	for asked, want := range map[[2]string]bool{{"a.test", certstore.ALPN}: true, {"b.test", certstore.ALPN}: false, {"a.test", "h2"}: false} {
		if _, err := s.Certificate(edge, &tls.ClientHelloInfo{ServerName: asked[0], SupportedProtos: asked[1:]}); (err == nil) != want {
			t.Errorf("%q: %v", asked, err)
		}
	}
}
