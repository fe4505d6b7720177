package dataplane_test

import (
	"crypto/tls"
	"crypto/x509"
	"io"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/proxy/certstore"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/l7test"
)

func TestTicketsAreBoundToTheirCertificate(t *testing.T) {
	t.Parallel()

	const shop, blog = "shop.example.com", "blog.example.com"

	for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
		t.Run(tls.VersionName(version), func(t *testing.T) {
			t.Parallel()

			e := newEntrance(t, webListeners+`, "sites": [{"name": "all", "hosts": ["*.example.com"], "service": "api"}]`, l7test.App(t, repeatsHead))
			key := check.Must(ca.GenerateKey()) // renewals often keep it

			issue := func(host string, lifetime time.Duration) tlscert.Pair {
				template := &x509.Certificate{SerialNumber: serial(t), DNSNames: []string{host}, NotAfter: time.Now().Add(lifetime)}
				leaf := sign(t, template, e.ca.root, key.Public(), e.ca.key)

				return tlscert.Pair{Name: host, Chain: [][]byte{leaf.Raw}, Key: check.Must(x509.MarshalPKCS8PrivateKey(key))}
			}

			install := func(pairs ...tlscert.Pair) {
				check.NoError(t, e.a.certificates.Set([]tlscert.Bundle{{Gateway: catalog.Name{Namespace: "default", Name: "web"}, Pairs: pairs}}))
			}

			// The client's clock is behind, so that it offers tickets that the gateway must decline.
			started := time.Now()
			sessions := tls.NewLRUClientSessionCache(4)

			visit := func(host string) (resumed bool, err error) {
				conn := tls.Client(dial(t, e.ports["443"]), &tls.Config{
					ServerName: host, InsecureSkipVerify: true, MinVersion: version, MaxVersion: version, ClientSessionCache: sessions,
					Time: func() time.Time { return started.Add(-time.Hour) },
				})

				if _, err := io.WriteString(conn, "GET / HTTP/1.1\r\nHost: "+host+"\r\n\r\n"); err != nil {
					return false, err
				}

				_, err = conn.Read(make([]byte, 1)) // the ticket precedes the response

				return conn.ConnectionState().DidResume, err
			}

			expect := func(when, host string, want bool) {
				t.Helper()

				if resumed, err := visit(host); resumed != want || err != nil {
					t.Errorf("%s, %s: resumed %t, %v, want %t", when, host, resumed, err, want)
				}
			}

			blogPair := issue(blog, time.Hour)
			install(issue(shop, time.Hour), blogPair)
			expect("first visit", shop, false)
			expect("first visit", blog, false)
			expect("second visit", shop, true)

			install(issue(shop, time.Hour), blogPair)
			expect("after the renewal", shop, false)
			expect("after another site's renewal", blog, true)
			expect("second visit after the renewal", shop, true)

			install(issue(shop, -time.Minute))
			expect("expired", shop, false)
			expect("second visit while expired", shop, false)

			if _, err := visit(blog); err == nil {
				t.Error("a session outlived its removed certificate")
			}
		})
	}
}

func TestChallengeClientMayOfferATicket(t *testing.T) {
	t.Parallel()

	const host = "shop.example.com"

	e := newEntrance(t, webListeners+`, "sites": [{"name": "all", "hosts": ["*.example.com"], "service": "api"}]`, l7test.App(t, repeatsHead))
	check.NoError(t, e.a.certificates.Set([]tlscert.Bundle{{
		Gateway:    catalog.Name{Namespace: "default", Name: "web"},
		Challenges: []tlscert.Challenge{{Type: tlscert.TLSALPN01, Host: host, Token: "token", KeyAuthorization: "token.thumbprint"}},
	}}))

	config := &tls.Config{
		ServerName: host, InsecureSkipVerify: true, NextProtos: []string{certstore.ALPN}, ClientSessionCache: tls.NewLRUClientSessionCache(1),
	}

	for _, want := range []bool{false, true} {
		conn := tls.Client(dial(t, e.ports["443"]), config)

		_, err := io.ReadAll(conn) // the ticket precedes the end of the stream
		check.NoError(t, err)

		if got := conn.ConnectionState().DidResume; got != want {
			t.Errorf("resumed: got %t, want %t", got, want)
		}
	}
}
