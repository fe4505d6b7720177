package dataplane_test

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"io"
	"maps"
	"net/http"
	"strings"
	"testing"
	"time"

	"golang.org/x/crypto/bcrypt"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/l7test"
	"github.com/meshd/meshd/tests/testutil/webpki"
)

// results returns the number of calls for each result of the gateway.
func (e *entrance) results() map[flow.SiteResult]uint64 {
	table := tally.Table{}
	pull := flow.Query{Want: flow.Batches, Detail: new(tally.Detail(tally.Pull{}))}
	e.must(e.a.plane.Watch(e.t.Context(), pull, func(a flow.Answer) error {
		var b tally.Batch
		e.must(json.Unmarshal(a.Detail, &b))
		return tally.Scan(b.Table, table.Add)
	}))

	calls := map[flow.SiteResult]uint64{}
	for _, f := range tally.Ask(flow.Window{By: flow.BySite}, time.Now()).Report(table).Flows {
		calls[f.Site] += f.Calls()
	}

	return calls
}

// visit sends a request on a new connection, and waits until the gateway has counted it, whatever the result.
func (e *entrance) visit(t *testing.T, request string) {
	t.Helper()
	total := func() (sum uint64) {
		for _, calls := range e.results() {
			sum += calls
		}
		return sum
	}

	before := total()
	if resp, err := e.browser(1, 0).Do(e.request(request, strings.NewReader("body"))); err == nil {
		_, _ = io.Copy(io.Discard, resp.Body)
		_ = resp.Body.Close()
	}
	check.Eventually(t, "the gateway has counted "+request, func() bool { return total() > before })
}

// wantOutage checks the kinds of the outages that the proxy reports after some time.
func (e *entrance) wantOutage(after time.Duration, want catalog.ProblemKind) {
	e.t.Helper()
	e.a.later(after)

	var got catalog.ProblemKind
	problems, _ := e.a.problems.Load().([]catalog.Problem)
	for _, p := range problems {
		if p.Code == causes.GatewayRejecting {
			got += p.Kind
		}
	}

	if got != want {
		e.t.Errorf("after %s, the problems are %+v, want the outage %q", after, problems, want)
	}
}

func basicAuth(password string) (access, header string) {
	hash := check.Must(bcrypt.GenerateFromPassword([]byte(password), bcrypt.MinCost))

	return `, "access": [{"basic_auth": {"users": {"ann": "` + string(hash) + `"}}}]`,
		"|Authorization: Basic " + base64.StdEncoding.EncodeToString([]byte("ann:"+password))
}

func servesOrders(w http.ResponseWriter, r *http.Request) {
	_, _ = io.Copy(io.Discard, r.Body)
	if !strings.HasPrefix(r.URL.Path, "/orders/") {
		http.NotFound(w, r)
	}
}

func TestIngressOutages(t *testing.T) {
	t.Parallel()
	access, login := basicAuth("right")
	otherAccess, _ := basicAuth("other")
	working := shopSite(access)

	for kind, mistake := range map[catalog.ProblemKind][2]string{
		"no-site":        {"shop.example", "shop.exmaple"},
		"no-rule":        {`"service": "api"`, `"rules": [{"match": {"path": "/x"}, "to": [{"service": "api"}]}]`},
		"address":        {access, `, "access": [{"allow": ["192.0.2.0/24"]}]`},
		"password":       {access, otherAccess},
		"token":          {access, `, "access": [{"jwt": {"provider": "sso", "audiences": ["shop"]}}]`},
		"body-size":      {access, `, "max_body_bytes": 1`},
		"proxy-protocol": {`"protocol": "https"`, `"protocol": "https", "proxy_protocol_from": ["127.0.0.1"]`},
		"malformed":      {`"protocol": "https"`, `"protocol": "http"`},
		"port-closed":    {"443", "433"},
	} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			e := newEntrance(t, working, l7test.App(t, servesOrders))
			e.visit(t, "POST /orders/1"+login)

			broken := strings.Replace(working, mistake[0], mistake[1], 1)
			e.configure(broken)
			if kind != "port-closed" {
				e.wantOutage(time.Minute, "")
				e.visit(t, "POST /orders/2"+login)

				if got := e.results(); got[flow.SiteResult{Name: "shop", Rejection: string(kind), Regression: true}] != 1 {
					t.Errorf("the results lack the regression: %+v", got)
				}
			}
			e.wantOutage(time.Minute, kind)

			e.configure(strings.Replace(broken, `"keep_traces": true`, `"keep_traces": false`, 1))
			e.wantOutage(5*time.Hour, kind)

			e.configure(working)
			e.wantOutage(0, "")
		})
	}
}

func TestIngressLostCertificate(t *testing.T) {
	t.Parallel()
	e := newEntrance(t, shopSite(""), l7test.App(t, servesOrders))
	e.visit(t, "POST /orders/1")
	e.a.later(0)

	e.must(e.a.certificates.Set(nil))
	e.visit(t, "POST https://unused.example.com/")
	e.wantOutage(time.Minute, "")
	e.visit(t, "POST /orders/1")
	e.wantOutage(time.Minute, "no-certificate")
}

func TestIngressScanIsNoOutage(t *testing.T) {
	t.Parallel()
	access, login := basicAuth("right")
	e := newEntrance(t, shopSite(access), l7test.App(t, servesOrders))
	e.visit(t, "POST /orders/1"+login)
	e.configure(shopSite(access + `, "compression": {}`))

	for range 3 {
		word := strings.ToLower(rand.Text())
		_, guess := basicAuth(word)

		e.visit(t, "POST https://"+word+".test/")
		e.visit(t, "POST https://"+word+".example.com/orders/1")
		e.visit(t, "POST /"+word)
		e.visit(t, "POST /orders/1"+guess)
	}

	e.wantOutage(time.Minute, "")
	if got := e.results(); len(got) != 4 || got[flow.SiteResult{Name: "shop", Rejection: "password"}] != 6 {
		t.Errorf("want one result for accepted calls, and one for each of three causes: %+v", got)
	}
}

func TestIngressFailedHandshakesCountForTheirSite(t *testing.T) {
	t.Parallel()
	e := newEntrance(t, shopSite(""), l7test.App(t, servesOrders))

	for _, config := range []*tls.Config{
		{ServerName: "shop.example.com", RootCAs: x509.NewCertPool()},
		{ServerName: "SHOP.example.com", MinVersion: tls.VersionTLS10, MaxVersion: tls.VersionTLS11},
		{ServerName: "other.example.com", RootCAs: x509.NewCertPool()},
	} {
		if _, err := (&tls.Dialer{Config: config}).DialContext(t.Context(), "tcp", e.ports["443"]); err == nil {
			t.Fatal("the handshake succeeded")
		}
	}

	want := map[flow.SiteResult]uint64{{Name: "shop", Rejection: "handshake"}: 2, {Rejection: "handshake"}: 1}
	check.Eventually(t, "the gateway has counted the handshakes", func() bool { return maps.Equal(e.results(), want) })
	e.wantOutage(time.Minute, "")
}

func TestIngressIncompleteChain(t *testing.T) {
	t.Parallel()
	e := newEntrance(t, shopSite(""), l7test.App(t, servesOrders))

	root := webpki.Issue(nil, webpki.Request{Name: "root"})
	issuer := webpki.Issue(root, webpki.Request{Name: "issuer"})
	e.roots.AddCert(root.Certificate)

	renew := func(chain ...*webpki.Certificate) {
		pair := webpki.Issue(issuer, webpki.Request{Hosts: []string{"shop.example.com"}}).Pair("a", chain...)
		gateway := catalog.Name{Namespace: "default", Name: "web"}
		e.must(e.a.certificates.Set([]tlscert.Bundle{{Gateway: gateway, Pairs: []tlscert.Pair{pair}}}))
		e.visit(t, "POST /orders/1")
	}

	renew(issuer)
	e.wantOutage(0, "")
	renew()
	e.wantOutage(time.Minute, causes.CertificateRejected)
	renew(issuer)
	e.wantOutage(0, "")
}
