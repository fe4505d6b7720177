package ingress_test

import (
	"crypto/elliptic"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/certstore"
	"github.com/meshd/meshd/proxy/ingress"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/webpki"
)

const (
	shopHost = "shop.test"
	// The summaries of findings.
	outage  = "certificate:error"
	partial = "certificate:warning"
	suspect = "certificate-suspect:warning"
	silent  = "site-silent:warning"
	// The clients.
	visitor, monitor, scanner = 1, 2, 3
)

// httpsSite is a gateway with one site, on a simulated clock. The visitor has accepted its first certificate.
type httpsSite struct {
	t            *testing.T
	gateway      *ingress.Gateway
	certificates certstore.Store
	now          time.Time
	saved        []byte // the baselines, as of the last time that the gateway asked to save them

	root, upper, issuer *webpki.Certificate
}

func newHTTPSSite(t *testing.T) *httpsSite {
	t.Helper()
	s := &httpsSite{t: t, now: time.Now(), root: webpki.Issue(nil, webpki.Request{Name: "root"})}
	s.upper = webpki.Issue(s.root, webpki.Request{Name: "upper"})
	s.issuer = webpki.Issue(s.upper, webpki.Request{Name: "issuer", Lifetime: 30 * 24 * time.Hour})

	s.start()
	s.install(s.renewal())
	s.succeed(visitor)
	s.want(time.Second)

	return s
}

func (s *httpsSite) start() {
	s.gateway = check.Must(ingress.New(gateway.Gateway{
		Name:      "edge",
		Listeners: []gateway.Listener{{Name: "https", Port: 443, Protocol: gateway.HTTPS}},
		Sites:     []gateway.Site{{Name: "shop", Hosts: []string{shopHost, "*.shop.test"}, Service: "web"}},
	}, nil, nil))
	s.wait(0)
}

func (s *httpsSite) restart() {
	var saved ingress.Baselines
	check.NoError(s.t, json.Unmarshal(s.saved, &saved))
	s.start()
	s.gateway.RestoreBaselines(saved)
	s.saved = check.Must(json.Marshal(saved))
}

func leafOf(issuer *webpki.Certificate) *webpki.Certificate {
	return webpki.Issue(issuer, webpki.Request{Name: "leaf", Hosts: []string{shopHost, "*.shop.test"}})
}

func (s *httpsSite) renewal() tlscert.Pair { return leafOf(s.issuer).Pair("shop", s.issuer, s.upper) }

func (s *httpsSite) install(pairs ...tlscert.Pair) {
	name := catalog.Name{Namespace: catalog.DefaultNamespace, Name: "edge"}
	check.NoError(s.t, s.certificates.Set([]tlscert.Bundle{{Gateway: name, Pairs: pairs}}))
}

func (s *httpsSite) succeed(client byte) {
	l, from := s.gateway.Listeners[0], peer(0, 0, client)
	l.Handshaken(from, shopHost, &s.certificates, s.now).Finish(true, s.now)
	l.SessionOpened(l.Site(shopHost), from, shopHost, &s.certificates)
}

// fail is a client that closes its connection after the handshake, which only the certificate's watch sees.
func (s *httpsSite) fail(client byte) {
	s.gateway.Listeners[0].Handshaken(peer(0, 0, client), shopHost, &s.certificates, s.now).Finish(false, s.now)
}

// repeat calls f once a second.
func (s *httpsSite) repeat(seconds int, f func()) {
	for range seconds {
		f()
		s.wait(time.Second)
	}
}

func (s *httpsSite) wait(d time.Duration) []catalog.Problem {
	s.now = s.now.Add(d)
	confirmed, _ := s.gateway.Review(1, &s.certificates, s.now)
	found := s.gateway.Findings(catalog.Name{Namespace: "default", Name: "edge"}, confirmed, &s.certificates, s.now)
	if found.Unsaved {
		s.saved = check.Must(json.Marshal(s.gateway.Baselines()))
	}

	return slices.Concat(found.Outages, found.Warnings)
}

func (s *httpsSite) want(after time.Duration, want ...string) []catalog.Problem {
	s.t.Helper()
	problems := s.wait(after)

	var got []string
	for _, p := range problems {
		got = append(got, fmt.Sprint(p.Kind, ":", p.Severity))
	}
	if !slices.Equal(got, want) {
		s.t.Fatalf("the findings are %+v, want %q", problems, want)
	}

	return problems
}

func TestRejectedCertificateNamesItsCause(t *testing.T) {
	t.Parallel()
	hosts := []string{shopHost}
	risky := []string{"may have an incomplete chain", "wrong order", "different CA", "to ECDSA P-521"}

	for cause, mistake := range map[string]func(*httpsSite) tlscert.Pair{
		`incomplete chain, which lacks its issuer "CN=issuer"`: func(s *httpsSite) tlscert.Pair {
			return leafOf(s.issuer).Pair("shop")
		},
		`lacks its issuer "CN=next"`: func(s *httpsSite) tlscert.Pair {
			return leafOf(webpki.Issue(s.upper, webpki.Request{Name: "next"})).Pair("shop", s.issuer, s.upper)
		},
		`lacks its issuer "CN=public"`: func(s *httpsSite) tlscert.Pair {
			request := webpki.Request{Hosts: hosts, IssuerURL: []string{"http://ca.test/"}}
			return webpki.Issue(webpki.Issue(s.root, webpki.Request{Name: "public"}), request).Pair("shop")
		},
		"may have an incomplete chain": func(s *httpsSite) tlscert.Pair {
			return leafOf(s.issuer).Pair("shop", s.issuer)
		},
		"wrong order": func(s *httpsSite) tlscert.Pair {
			return leafOf(s.issuer).Pair("shop", s.upper, s.issuer)
		},
		"self-signed": func(*httpsSite) tlscert.Pair { return leafOf(nil).Pair("shop") },
		"different CA": func(*httpsSite) tlscert.Pair {
			upper := webpki.Issue(webpki.Issue(nil, webpki.Request{Name: "staging"}), webpki.Request{Name: "upper"})
			issuer := webpki.Issue(upper, webpki.Request{Name: "issuer"})
			return leafOf(issuer).Pair("shop", issuer, upper)
		},
		"to ECDSA P-521": func(s *httpsSite) tlscert.Pair {
			leaf := webpki.Issue(s.issuer, webpki.Request{Hosts: hosts, Curve: elliptic.P521()})
			return leaf.Pair("shop", s.issuer, s.upper)
		},
		`doesn't cover "shop.test"`: func(s *httpsSite) tlscert.Pair {
			leaf := webpki.Issue(s.issuer, webpki.Request{Hosts: []string{"other.test"}})
			pair := leaf.Pair("shop", s.issuer, s.upper)
			pair.Default = true
			return pair
		},
	} {
		for _, restart := range []bool{false, true} {
			t.Run(fmt.Sprint(cause, "/restart=", restart), func(t *testing.T) {
				t.Parallel()
				s := newHTTPSSite(t)

				s.install(mistake(s))
				if restart {
					s.restart()
				}
				s.repeat(15, func() { s.fail(visitor) })

				if restart && slices.Contains(risky, cause) { // the visitor could be a scanner
					s.want(0, suspect)
					return
				}

				if got := s.want(0, outage, suspect)[0].Text; !strings.Contains(got, cause) {
					t.Errorf("the outage is %q, want %q in it", got, cause)
				}

				s.restart()
				s.want(time.Hour, outage, suspect)
				s.install(s.renewal())
				s.want(0)
			})
		}
	}
}

func TestFlawedCertificateOnAQuietSite(t *testing.T) {
	t.Parallel()
	s := newHTTPSSite(t)
	s.install(leafOf(s.issuer).Pair("shop"))
	s.want(48*time.Hour, suspect)

	s.fail(scanner)
	s.want(time.Minute, outage, suspect)
}

func TestIntermediateExpires(t *testing.T) {
	t.Parallel()
	s := newHTTPSSite(t)
	s.want(31*24*time.Hour, suspect)
	s.fail(visitor)
	s.want(time.Minute, outage, suspect)
}

func TestTolerantClientsDoNotHideAFlaw(t *testing.T) {
	t.Parallel()
	s := newHTTPSSite(t)
	s.install(leafOf(s.issuer).Pair("shop"))
	s.repeat(20, func() {
		s.succeed(monitor)
		s.fail(visitor)
	})
	s.want(0, partial, suspect)
}

func TestScannersRaiseNoCertificateAlert(t *testing.T) {
	t.Parallel()
	s := newHTTPSSite(t)

	// Behind a load balancer, they share the visitors' address.
	s.repeat(60, func() { s.fail(visitor) })
	s.install(s.renewal())
	s.repeat(600, func() { s.fail(visitor) })
	s.want(0)

	s.install(leafOf(webpki.Issue(nil, webpki.Request{Name: "new"})).Pair("shop"))
	s.repeat(600, func() { s.fail(scanner) })
	s.want(0, suspect)

	s.succeed(visitor)
	s.repeat(600, func() { s.fail(visitor) })
	s.want(0)
}

func TestRoutineRenewalNeverAlerts(t *testing.T) {
	t.Parallel()
	s := newHTTPSSite(t)
	next := webpki.Issue(s.root, webpki.Request{Name: "next"})
	s.install(leafOf(next).Pair("shop", next, s.root))
	s.repeat(60, func() { s.fail(visitor) })
	s.want(0, suspect)

	s.succeed(visitor)
	s.want(0)
}

func TestScannerAfterARestart(t *testing.T) {
	t.Parallel()
	s := newHTTPSSite(t)

	s.install(s.renewal())
	s.restart()
	s.repeat(60, func() { s.fail(scanner) })
	s.want(0)

	s.install(leafOf(webpki.Issue(nil, webpki.Request{Name: "private"})).Pair("shop"))
	s.want(time.Second)
	s.succeed(visitor)
	s.want(time.Second)
	s.restart()
	s.repeat(60, func() { s.fail(scanner) })
	s.want(0)
}

func TestRenewalsWhileOnlyAScannerVisits(t *testing.T) {
	t.Parallel()
	s := newHTTPSSite(t)

	for range 12 {
		s.repeat(300, func() { s.fail(visitor) }) // the address of a load balancer
		s.want(0)
		s.install(s.renewal())
	}
}

func TestRestartBeforeTheCertificatesLoad(t *testing.T) {
	t.Parallel()
	s := newHTTPSSite(t)
	broken := leafOf(s.issuer).Pair("shop")
	s.install(broken)
	s.repeat(15, func() { s.fail(visitor) })

	s.install()
	s.restart()
	s.want(time.Second)
	s.install(broken)
	s.want(time.Second, outage, suspect)
}

func TestHostnameLosesItsCertificateDuringARestart(t *testing.T) {
	t.Parallel()

	for _, hasDefault := range []bool{false, true} {
		s := newHTTPSSite(t)
		leaf := webpki.Issue(s.issuer, webpki.Request{Hosts: []string{"other.test"}})
		fallback := leaf.Pair("fallback", s.issuer, s.upper)
		fallback.Default = hasDefault

		s.install(leaf.Pair("shop", s.issuer, s.upper), fallback)
		s.restart()
		if got := s.want(time.Second, suspect)[0]; got.Subject != "shop" || got.Reason != "" {
			t.Errorf("want a doubt about the certificate that had the hostname: %+v", got)
		}

		rejection := ingress.Rejection{Cause: ingress.NoCertificate, Peer: peer(0, 0, visitor), Host: shopHost}
		if hasDefault {
			rejection.Cause = ingress.BadHandshake
		}
		s.gateway.Listeners[0].Rejected(rejection, &s.certificates, s.now)

		if got := s.want(time.Minute, outage, suspect)[1]; got.Reason != causes.ReasonRejected {
			t.Errorf("want a rejected certificate: %+v", got)
		}
	}
}

func TestScannerNamesARetiredSubdomain(t *testing.T) {
	t.Parallel()
	s := newHTTPSSite(t)
	issue := func(hosts ...string) tlscert.Pair {
		pair := webpki.Issue(s.issuer, webpki.Request{Hosts: hosts}).Pair("shop", s.issuer, s.upper)
		pair.Default = true
		return pair
	}
	handshake := func(client byte, used bool) {
		l := s.gateway.Listeners[0]
		l.Handshaken(peer(0, 0, client), "old.shop.test", &s.certificates, s.now).Finish(used, s.now)
	}

	s.install(issue(shopHost, "old.shop.test"))
	handshake(visitor, true)
	s.want(time.Second)

	s.install(issue(shopHost))
	s.repeat(60, func() { handshake(scanner, false) })
	s.want(0, suspect)
	s.want(ingress.Retention)
}

func TestScannerRejectsASelfSignedDefault(t *testing.T) {
	t.Parallel()
	s := newHTTPSSite(t)
	fallback := webpki.Issue(nil, webpki.Request{Hosts: []string{"localhost"}}).Pair("fallback")
	fallback.Default = true
	s.install(s.renewal(), fallback)

	rejection := ingress.Rejection{Cause: ingress.BadHandshake, Peer: peer(0, 0, scanner), Host: "a.b.shop.test"}
	s.repeat(60, func() { s.gateway.Listeners[0].Rejected(rejection, &s.certificates, s.now) })
	s.want(0)
}

// visit sends calls at a rate for some seconds.
func (s *httpsSite) visit(perSecond, seconds int) {
	s.repeat(seconds, func() {
		for range perSecond {
			s.succeed(visitor)
		}
	})
}

func TestEndOfABurstIsNoStop(t *testing.T) {
	t.Parallel()
	s := newHTTPSSite(t)

	s.visit(1, 1800)
	s.visit(30, 120)
	s.visit(1, 120)
	s.want(0)

	s.visit(0, 80)
	s.want(0, silent)
}

func TestRestartAtNight(t *testing.T) {
	t.Parallel()
	s := newHTTPSSite(t)

	for _, perSecond := range []int{27, 9, 3, 1} {
		s.visit(perSecond, 100)
	}
	s.restart()
	s.visit(1, 100)
	s.want(0)
}

func TestServerNamesDoNotAddWatches(t *testing.T) {
	t.Parallel()
	s := newHTTPSSite(t)

	for i := range 100 {
		for _, format := range []string{"%d.shop.test", "a.%d.shop.test", "%d.test"} {
			host := fmt.Sprintf(format, i)
			rejection := ingress.Rejection{Cause: ingress.BadHandshake, Peer: peer(0, 0, scanner), Host: host}
			s.gateway.Listeners[0].Rejected(rejection, &s.certificates, s.now)
		}
	}

	if got := s.gateway.Baselines().Certificates; len(got) != 3 {
		t.Errorf("want watches for the hostname, the wildcard and the default certificate: %+v", got)
	}
}

func TestSteadyTrafficStops(t *testing.T) {
	t.Parallel()
	s := newHTTPSSite(t)
	visits := func() {
		for range 5 {
			s.succeed(visitor)
		}
	}

	s.repeat(30, visits)
	s.want(10 * time.Minute)

	s.repeat(60, visits)
	s.repeat(90, func() { s.gateway.Listeners[0].ServiceFailed(s.gateway.Sites[0]) })
	s.repeat(60, visits)
	s.repeat(50, func() {})
	s.want(0)

	s.restart()
	for range 10 {
		s.succeed(scanner)
		s.repeat(10, func() { s.fail(scanner) })
	}
	s.want(0, silent)

	s.repeat(20, visits)
	s.want(0)
	s.repeat(20, func() {})
	s.want(time.Hour, silent)
	s.want(ingress.Retention)
}

func TestQuietSiteHasLongerToStop(t *testing.T) {
	t.Parallel()
	s := newHTTPSSite(t)

	for range 60 {
		s.succeed(visitor)
		s.want(time.Minute)
	}
	s.want(25 * time.Minute)
	s.want(10*time.Minute, silent)
}
