package dataplane_test

import (
	"bufio"
	"compress/gzip"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/crypto/bcrypt"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/intentions/jwt"
	"github.com/meshd/meshd/intentions/jwt/jwttest"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/l7test"
)

// entrance is a mesh whose service web is a gateway. Its ports are labels: each has a socket on a free one.
type entrance struct {
	*mesh
	t     testing.TB
	ports map[string]string
	cert  tls.Certificate
	roots *x509.CertPool
}

const (
	webListeners = `"listeners": [{"name": "http", "port": 80, "protocol": "http", "trusted_proxies": ["127.0.0.1"], "keep_traces": true}, {"name": "https", "port": 443, "protocol": "https"}]`
	ssoKey       = jwttest.Signer("one")
)

// shopSite is a gateway with one site, which has further fields.
func shopSite(fields string) string {
	return webListeners + `, "sites": [{"name": "shop", "hosts": ["shop.example.com"], "service": "api"` + fields + `}]`
}

func newEntrance(tb testing.TB, spec string, apps ...string) *entrance {
	tb.Helper()
	return newEntranceWith(tb, spec, options{apps: apps, intention: allow()})
}

func newEntranceWith(tb testing.TB, spec string, o options) *entrance {
	tb.Helper()
	e := &entrance{mesh: newMesh(tb, o), t: tb, ports: map[string]string{}, roots: x509.NewCertPool()}
	key, err := ca.GenerateKey()
	e.must(err)
	leaf := sign(tb, &x509.Certificate{SerialNumber: serial(tb), DNSNames: []string{"*.example.com"}, NotAfter: time.Now().Add(time.Hour)}, e.ca.root, key.Public(), e.ca.key)
	e.cert = tls.Certificate{Certificate: [][]byte{leaf.Raw}, PrivateKey: key}
	e.roots.AddCert(e.ca.root)
	der, err := x509.MarshalPKCS8PrivateKey(key)
	e.must(err)
	e.must(e.a.certificates.Set([]tlscert.Bundle{{Gateway: catalog.Name{Namespace: "default", Name: "web"}, Pairs: []tlscert.Pair{{Name: "a", Chain: e.cert.Certificate, Key: der}}}}))
	e.configure(spec)
	return e
}

func (e *entrance) must(err error) {
	e.t.Helper()
	if err != nil {
		e.t.Fatal(err)
	}
}

// configure applies a spec, and returns how much that has cut.
func (e *entrance) configure(spec string) int {
	e.t.Helper()
	g := proxy.Gateway{Source: service("web"), Issuers: map[string]intentions.Issuer{"sso": {Issuer: jwttest.Issuer, Keys: []jwt.Key{ssoKey.Key()}, Cookie: "t", Query: "t"}}}
	d := json.NewDecoder(strings.NewReader(`{"name": "web", "certificates": [{"name": "a", "cert_file": "a.pem"}], ` + spec + `}`))
	d.DisallowUnknownFields()
	e.must(d.Decode(&g.Spec))
	for range g.Spec.Upstreams() {
		g.Clusters = append(g.Clusters, e.a.plan.Clusters[0].Name)
	}
	e.a.plan.Gateways, e.a.plan.Listeners = []proxy.Gateway{g}, nil
	for _, l := range g.Spec.Listeners {
		name, port := proxy.GatewayListener(g.Spec.Ref(), l.Port), fmt.Sprint(l.Port)
		if e.ports[port] == "" {
			e.ports[port] = e.a.socket(name)
		}
		e.a.plan.Listeners = append(e.a.plan.Listeners, proxy.Listener{Name: name, Kind: proxy.ListenGateway, Address: e.ports[port], Source: g.Source})
	}
	return e.a.apply().Closed
}

func (e *entrance) browser(version int, maxTLS uint16) *http.Client {
	c := l7test.Client(e.t, version)
	tr, _ := c.Transport.(*http.Transport)
	tr.Protocols.SetHTTP2(version == 2)
	tr.TLSClientConfig = &tls.Config{RootCAs: e.roots, MinVersion: tls.VersionTLS12, MaxVersion: maxTLS, ClientSessionCache: tls.NewLRUClientSessionCache(4)}
	tr.DialContext = func(ctx context.Context, _, address string) (net.Conn, error) {
		_, port, _ := net.SplitHostPort(address)
		return new(net.Dialer).DialContext(ctx, "tcp", e.ports[port])
	}
	return c
}

// request reads "METHOD URL|Name: value|…"; a URL that is a path is one of the shop.
func (e *entrance) request(text string, body io.Reader) *http.Request {
	parts := strings.Split(text, "|")
	method, url, _ := strings.Cut(parts[0], " ")
	if url[0] == '/' {
		url = "https://shop.example.com" + url
	}
	req := l7test.NewRequest(e.t, method, url, body)
	for _, field := range parts[1:] {
		name, value, _ := strings.Cut(field, ": ")
		req.Header.Add(name, value)
	}
	return req
}

// expect sends a request, and looks for expressions in "STATUS\nFIELDS\nBODY". Those that begin with "!" must not be there.
func (e *entrance) expect(c *http.Client, request string, want ...string) {
	e.t.Helper()
	resp, body := l7test.Do(e.t, c, e.request(request, nil))
	var fields strings.Builder
	e.must(resp.Header.Write(&fields))
	got := strings.ReplaceAll(fmt.Sprintf("%d\n%s\n%s", resp.StatusCode, &fields, body), "\r", "")
	for _, one := range want {
		if expression, absent := strings.CutPrefix(one, "!"); regexp.MustCompile("(?im)"+expression).MatchString(got) == absent {
			e.t.Errorf("%s: want %s in:\n%s", request, one, got)
		}
	}
}

// expectAll is expect for each row, over both versions of HTTP.
func (e *entrance) expectAll(rows [][]string) {
	e.t.Helper()
	for _, c := range []*http.Client{e.browser(1, 0), e.browser(2, 0)} {
		for _, row := range rows {
			e.expect(c, row[0], row[1:]...)
		}
	}
}

func repeatsHead(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Access-Control-Allow-Origin", "https://app.test")
	_, _ = fmt.Fprintln(w, "saw", r.Proto, r.Host, r.RequestURI)
	_ = r.Header.Write(w)
}

func TestIngressSites(t *testing.T) {
	t.Parallel()
	e := newEntrance(t, webListeners+`, "sites": [
		{"name": "shop", "hosts": ["shop.example.com"], "service": "api", "hsts": {"include_subdomains": true},
		 "cors": {"origins": ["https://*.example.org"], "credentials": true, "max_age": "1h"}, "rules": [
			{"match": {"path": "/old"}, "redirect": {"path": "/new"}},
			{"match": {"path_prefix": "/v1/"}, "rewrite": {"path_prefix": "/"}, "request_headers": {"set": {"x-in": "1"}}, "response_headers": {"set": {"x-out": "1"}}}]},
		{"name": "rest", "hosts": ["*.example.com"], "allow_http": true, "rules": [{"match": {"path_prefix": "/public/"}, "to": [{"service": "api"}]}]}]`,
		l7test.App(t, repeatsHead))
	e.expectAll([][]string{
		{"GET /a?b", "^200", `saw HTTP/1.1 shop.example.com /a\?b`, "^X-Forwarded-Proto: https$", "^Mesh-Source: .*web$", "Security: max-age=31536000; includeSub", "!Allow-Origin"},
		{"GET /|X-Forwarded-For: forged|X_Real.IP: forged|Forwarded: forged|Mesh-Source: forged|X-Forwarded-User: forged|X-Original-URL: forged|Mesh-Mirror: 1", "!forged|mirror", "^X-Real-IP: 127.0.0.1$"},
		{"GET http://SHOP.example.com.:80//a?b", "^301", `^Location: https://shop.example.com//a\?b$`, "!Strict-"},
		{"GET /|Traceparent: forged|X-B3-Sampled: forged|Uber-Trace-Id: forged", "!forged"},
		{"GET http://a.example.com/public/|Traceparent: kept", "kept"},
		{"POST http://shop.example.com/", "^308"},
		{"GET http://shop.example.com/|X-Forwarded-Proto: https|X-Forwarded-For: 10.6.6.6, 192.0.2.7:80|X-Forwarded-For: 127.0.0.1", "^200", "^X-Forwarded-For: 192.0.2.7, 127.0.0.1$"},
		{"GET http://shop.example.com/|X-Forwarded-For: unknown", "^400"},
		{"GET /old?q", "^302", `^Location: https://shop.example.com/new\?q$`},
		{"GET /v1/a%2Fb", "com /a%2Fb$", "^X-In: 1", "^X-Out: 1"},
		{"GET http://a.b.example.com/public/x", "^200"},
		{"GET https://a.example.com/admin", "^404", "!mesh"},
		{"GET https://a.example.com/public/..%2Fadmin", "^400"},
		{"GET https://a.example.com/public/../admin", "^40[04]"},
		{"GET http://example.com/public/x", `^404 Not Found \(id:\w+\)$`, "^X-Error-Id", "!mesh"},
		{"GET /|Origin: https://a.example.org", "Allow-Origin: https://a.example.org$", "Allow-Credentials: true", "^Vary: Origin", "!app.test"},
		{"GET /|Origin: https://evilexample.org", "^200", "!Allow-Origin", "^Vary: Origin"},
		{"OPTIONS /|Origin: https://a.example.org|Access-Control-Request-Method: PUT|Access-Control-Request-Headers: x-a", "^204", "Methods: PUT", "Headers: x-a", "Max-Age: 3600"},
		{"OPTIONS /|Origin: http://a.example.org|Access-Control-Request-Method: PUT", "^403"},
	})

	// Whichever proxy refuses, the client learns nothing of the mesh.
	denied := [][]string{
		{"GET /v1/x|Origin: https://a.example.org", `^403 Forbidden \(id:\w+\)$`, "^X-Error-Id", "!mesh|intention|api", "Allow-Origin", "Strict-", "^X-Out"},
		{"HEAD /", "^403", "!mesh"},
		{"POST /|Content-Type: application/grpc", "^Grpc-Status: 7", "^Grpc-Message: 403 Forbidden", "!mesh|intention|api"},
	}
	e.intend(deny())
	e.b.apply()
	e.expectAll(denied)
	e.a.plan.Clusters[0].Denied, e.a.plan.Clusters[0].Endpoints = "no intention allows web to call api", nil
	e.a.apply()
	e.expectAll(denied)
}

func TestIngressToPortsWithoutHTTP(t *testing.T) {
	t.Parallel()
	e := newEntrance(t, shopSite(""), serveTCP(t, echo))
	for _, protocol := range []catalog.Protocol{catalog.ProtocolTCP, catalog.ProtocolUDP} {
		e.a.plan.Clusters[0].Protocol = protocol
		e.a.apply()
		e.expectAll([][]string{{"GET /", "^503"}})
	}
}

// TestIngressThenRoute: the service's own route sees the request as the gateway's rule has left it.
func TestIngressThenRoute(t *testing.T) {
	t.Parallel()
	var copies atomic.Int32
	app := func(name string) string {
		return l7test.App(t, func(w http.ResponseWriter, r *http.Request) {
			copies.Add(int32(len(r.Header.Values("Mesh-Mirror"))))
			if r.URL.Path == "/slow" {
				<-r.Context().Done()
			}
			_, _ = io.WriteString(w, name)
		})
	}
	e := newEntrance(t, shopSite(""), app("blue"), app("green"))
	cl := &e.a.plan.Clusters[0]
	cl.Endpoints[0].Subsets, cl.Endpoints[1].Subsets = "blue", "green"
	cl.Traffic = traffic.Plan{Override: true, Settings: traffic.Settings{DefaultSubset: "blue", Subsets: map[string]map[string]string{"blue": {}, "green": {}}}}
	e.must(json.Unmarshal([]byte(`[{"match": {"path": "/beta"}, "to": [{"subset": "green"}]}]`), &cl.Traffic.Rules))
	e.configure(shopSite(`, "rules": [{"match": {"path_prefix": "/v1/"}, "rewrite": {"path_prefix": "/"}, "timeouts": {"request": "1m"}},
		{"match": {"path": "/slow"}, "timeouts": {"request": "20ms"}}, {"match": {"path": "/copy"}, "mirror": {"subset": "green"}},
		{"match": {"path": "/spill"}, "to": [{"subset": "none", "weight": 99}, {"subset": "green", "weight": 1}]}]`))
	e.expectAll([][]string{{"GET /|Mesh-Route: api=green", "^blue"}, {"GET /v1/beta", "^green"}, {"GET /spill", "^green"}, {"GET /copy", "^blue"}, {"GET /slow", "^504"}})
	check.Eventually(t, "both copies have arrived", func() bool { return copies.Load() == 2 })
}

func TestIngressAccess(t *testing.T) {
	t.Parallel()
	hash, err := bcrypt.GenerateFromPassword([]byte("s3:cret"), bcrypt.MinCost)
	if err != nil {
		t.Fatal(err)
	}
	spec := shopSite(`, "allow_http": true, "access": [{"deny": ["2001:db8::/32"]},
		{"paths": ["/office", "/office/a"], "except": ["/office/open/"], "allow": ["192.0.2.0/24"]},
		{"paths": ["/admin"], "basic_auth": {"users": {"ann": "` + string(hash) + `"}}}, {"paths": ["/login"], "rate": "2/h"},
		{"paths": ["/api/"], "jwt": {"provider": "sso", "audiences": ["shop"], "claims": [{"name": "role", "exact": "buyer"}]}}]`)
	e := newEntrance(t, spec, l7test.App(t, repeatsHead))
	basic := func(s string) string {
		return "GET /admin|Authorization: Basic " + base64.StdEncoding.EncodeToString([]byte(s))
	}
	bearer := func(key jwttest.Signer, life time.Duration, aud, role string) string {
		return "GET /api/x|Authorization: Bearer " + key.Token(time.Now().Add(life), fmt.Sprintf(`"aud":%q,"role":%q`, aud, role))
	}
	from := func(client, path string) string {
		return "GET http://shop.example.com" + path + "|X-Forwarded-For: " + client
	}
	rows := [][]string{
		{from("192.0.2.9", "/office"), "^200"},
		{from("::ffff:192.0.2.9", "/office"), "^200"},
		{from("192.0.2.9, 198.51.100.1", "/office"), "^403"},
		{from("[2001:db8::1]:443", "/"), "^403"},
		{"GET /office|X-Forwarded-For: 192.0.2.9", "^403"},
		{"GET /office/open/x", "^200"},
		{"GET /admin", "^401", `Authenticate: Basic realm="shop"`},
		{basic("ann:s3:cret"), "^200", "^X-Forwarded-User: ann$", "!Authorization"},
		{basic("ann:other"), "^401"},
		{basic("bob:s3:cret"), "^401"},
		{"GET /api/x", "^401", `Bearer realm="shop"$`},
		{bearer(ssoKey, time.Hour, "shop", "buyer"), "^200", "^Authorization: Bearer"},
		{bearer(ssoKey, time.Hour, "shop", "buyer") + "|Authorization: Bearer other", "^401"},
		{bearer(ssoKey, time.Hour, "shop", "guest"), "^403", "insufficient_scope"},
		{bearer(ssoKey, time.Hour, "bank", "buyer"), "^401", "invalid_token"},
		{bearer(ssoKey, -time.Hour, "shop", "buyer"), "^401"},
		{bearer("two", time.Hour, "shop", "buyer"), "^401"},
		{"GET /api/x|Authorization: Bearer " + ssoKey.Sign(`{"alg":"none","kid":"one"}`, `{}`), "^401"},
		{from("2001:db9::1", "/login"), "^200"},
	}
	for _, path := range []string{"/office", "//office", "/x/../office", "/%6fffice", "/x/..%2Foffice", "/office/open/../x", "/office/open/%2e%2e/x", "/;a/office", "//x/office", "/OFFice", "/OFFICE/open/x"} {
		rows = append(rows, []string{"GET " + path, "^403"})
	}
	e.expectAll(rows)
	e.configure(spec + `, "per_client": {"connections": 99}`) // it refills no rate
	c := e.browser(2, 0)
	e.expect(c, from("2001:db9::2", "/login"), "^429", "^Retry-After: 1[78]")
	e.expect(c, from("2001:db9:0:1::2", "/login"), "^200")
	check.Eventually(t, "guesses are limited, whether right or wrong", func() bool {
		e.expect(c, basic("ann:guess"), "^4(01|29)")
		resp, _ := l7test.Do(t, c, e.request(basic("ann:s3:cret"), nil))
		return resp.StatusCode == http.StatusTooManyRequests
	})
	if n := e.a.metric("mesh_gateway_refusals_total", "site", "shop", "reason", "rate"); n != 1 {
		t.Errorf("%v refusals for a rate were counted, want 1", n)
	}
}

func TestIngressAccessBesideSlashes(t *testing.T) {
	t.Parallel()
	e := newEntrance(t, shopSite(`, "rules": [{"match": {"path_prefix": "/api"}, "rewrite": {"path_prefix": "/"}}, {"match": {"path_prefix": "/v-"}, "rewrite": {"path_prefix": "/"}}],
		"access": [{"paths": ["/api/admin", "/api/api/x", "/staff/", "/`+strings.Repeat("k", 254)+`/"], "allow": ["192.0.2.0/24"]}, {"paths": ["/"], "rate": "999/s"}]`), l7test.App(t, repeatsHead))
	for status, paths := range map[string]string{
		"^403": "/api/admin /staff /STAFF /staff;a /Staff/a", "^400": "/apiadmin /api./admin /%61piadmin /api/../api/x /api/%2e%2e%2Fapi/x", "^200": "/api /api/a /staffing /v-1",
	} {
		for path := range strings.FieldsSeq(paths) {
			e.expectAll([][]string{{"GET " + path, status}})
		}
	}
}

func TestIngressOpaquePaths(t *testing.T) {
	t.Parallel()
	e := newEntrance(t, shopSite(""), l7test.App(t, repeatsHead))
	const request, arrives = "GET /caf%E9/a%252Fb", " /caf%E9/a%252Fb$"
	for _, row := range [][2]string{
		{`, "access": [{"paths": ["/admin"], "rate": "9/s"}]`, "^400"},
		{`, "access": [{"except": ["/caf"], "rate": "9/s"}]`, "^400"},
		{`, "access": [{"deny": ["127.0.0.1"]}]`, "^403"},
		{`, "access": [{"jwt": {"provider": "sso", "audiences": ["shop"]}}]`, "^401"},
		{`, "rules": [{"match": {"path": "/a"}}]`, "^400"},
		{`, "rules": [{"match": {"path_prefix": "/"}, "rewrite": {"host": "b.test"}}]`, "b.test" + arrives},
		{"", arrives},
	} {
		e.configure(shopSite(row[0]))
		e.expectAll([][]string{
			{request, row[1]},
			{"GET /CORP%5Cjdoe", strings.Replace(row[1], arrives, " /CORP%5Cjdoe$", 1)},
			{"GET /a/..%5Cb", "^400"},
		})
	}
	e.must(json.Unmarshal([]byte(`[{"match": {"path": "/beta"}}]`), &e.a.plan.Clusters[0].Traffic.Rules))
	e.a.apply()
	e.expectAll([][]string{{request, "^400", "!mesh|route"}})
}

func TestIngressConcealsBrokenStreams(t *testing.T) {
	t.Parallel()
	proceed := make(chan struct{})
	app := func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/grpc")
		_ = http.NewResponseController(w).Flush()
		if <-proceed; r.URL.Path == "/broken" {
			server, _ := r.Context().Value(http.ServerContextKey).(*http.Server)
			_ = server.Close()
		}
		w.Header().Set(http.TrailerPrefix+"Grpc-Message", "denied: not yours")
	}
	for path, want := range map[string]string{"/broken": "the stream was interrupted", "/own": "denied: not yours"} {
		for _, format := range []string{"grpc", "grpc-web"} {
			e := newEntrance(t, shopSite(`, "grpc_web": true`), l7test.App(t, app))
			resp, err := e.browser(2, 0).Do(e.request("POST "+path+"|Content-Type: application/"+format, nil)) //nolint:bodyclose // ReadResponse does
			e.must(err)
			proceed <- struct{}{}
			_, body := l7test.ReadResponse(t, resp)
			if got := strings.ToLower(fmt.Sprint(body, resp.Trailer)); !strings.Contains(got, want) || strings.Contains(got, "mesh") {
				t.Errorf("%s by %s: %q, want %q", path, format, got, want)
			}
		}
	}
}

func TestIngressTLS(t *testing.T) {
	t.Parallel()
	e := newEntrance(t, shopSite(""), l7test.App(t, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		_, _ = w.Write(body)
	}))
	large := strings.Repeat("0123456789", 50_000)
	for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
		for major := 1; major <= 2; major++ {
			c := e.browser(major, version)
			for round := range 3 {
				req := e.request("POST /", strings.NewReader(large))
				req.Close = true
				resp, err := c.Do(req) //nolint:bodyclose // ReadResponse does
				e.must(err)
				if _, body := l7test.ReadResponse(t, resp); body != large || resp.ProtoMajor != major || resp.TLS.Version != version || resp.TLS.DidResume != (round > 0) {
					t.Errorf("%x, HTTP/%d, round %d: %d bytes by %s, %x, resumed %v", version, major, round, len(body), resp.Proto, resp.TLS.Version, resp.TLS.DidResume)
				}
				e.a.apply()
			}
		}
	}
	e.expect(e.browser(1, 0), "GET http://shop.example.com:443/", "^400", "needs HTTPS\n")
	e.configure(strings.Replace(shopSite(""), `"port": 443`, `"port": 443, "min_tls": "1.3"`, 1))
	for name, version := range map[string]uint16{"shop.example.com": tls.VersionTLS12, "other.test": tls.VersionTLS13} {
		err := tls.Client(dial(t, e.ports["443"]), &tls.Config{ServerName: name, RootCAs: e.roots, MinVersion: tls.VersionTLS12, MaxVersion: version}).HandshakeContext(t.Context())
		if err == nil || !strings.Contains(err.Error(), "remote error") {
			t.Errorf("%s: %v, want an alert", name, err)
		}
	}
}

func TestIngressCompression(t *testing.T) {
	t.Parallel()
	text, proceed := strings.Repeat("a line of text\n", 20_000), make(chan struct{})
	e := newEntrance(t, shopSite(`, "compression": {}, "cors": {"origins": ["https://app.test"]}`), l7test.App(t, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("ETag", `"v1"`)
		maps.Copy(w.Header(), r.URL.Query())
		if r.URL.Path != "/stream" {
			http.ServeContent(w, r, "a.txt", time.Time{}, strings.NewReader(text[:2000/len(r.URL.Path)]))
			return
		}
		_, _ = io.WriteString(w, "first\n")
		_ = http.NewResponseController(w).Flush()
		<-proceed
		_, _ = io.WriteString(w, text)
	}))
	const takes = "|Accept-Encoding: br, gzip;q=0.5"
	e.expectAll([][]string{
		{"GET /" + takes, "Encoding: gzip", `ETag: "v1-gw-gzip"`, "Vary: Accept-Encoding", "!Accept-Ranges"},
		{"HEAD /" + takes, `ETag: "v1-gw-gzip"`, "Length: 2000"},
		{"GET /?Etag=W/%22v1%22" + takes, "Encoding: gzip", `ETag: W/"v1"`},
		{`PUT /|If-Match: "v1-gw-gzip"`, "^200"},
		{`PUT /|If-Match: "a,b-gw-gzip", "v1-gw-gzip", "c"` + takes, "^200"},
		{`PUT /|If-Match: "v0-gw-gzip"` + takes, "^412"},
		{`PUT /|If-Match: W/"v1-gw-gzip"` + takes, "^412"},
		{`PUT /|If-None-Match: "v1-gw-gzip"` + takes, "^412"},
		{`GET /|If-None-Match: "v0", W/"v1-gw-gzip"` + takes, "^304", `ETag: "v1-gw-gzip"`},
		{`HEAD /|If-None-Match: "v1-gw-gzip"` + takes, "^304", `ETag: "v1-gw-gzip"`},
		{`GET /|If-None-Match: "v1", "v1-gw-gzip"|Accept-Encoding: identity`, "^304", `ETag: "v1"`},
		{`GET /|If-None-Match: "v1"` + takes, "^304", `ETag: "v1"`},
		{`GET /|Range: bytes=5-|If-Range: "v1"` + takes, "^206", `ETag: "v1"`},
		{`GET /|Range: bytes=5-|If-Range: "v1-gw-gzip"` + takes, "^200", "Encoding: gzip"},
		{`GET /|Range: bytes=5-|If-Match: "v1-gw-gzip"` + takes, "^200", "Encoding: gzip"},
		{"GET /|Accept-Encoding: gzip;q=0.0", "!gzip", "Vary: Accept-Encoding"},
		{"GET /small" + takes, "!gzip"},
		{"GET /|Range: bytes=0-1500" + takes, "^206", "!gzip"},
		{`GET /|If-None-Match: W/"v1"` + takes, "^304", `ETag: "v1"`, "!Vary"}, // a cache keeps the one that it has
		{`GET /?Vary=Cookie|If-None-Match: "v1"`, "^304", `ETag: "v1"`, "Vary: Cookie", "Vary: Origin", "Vary: Accept-Encoding"},
		{"GET /?Content-Type=image/png" + takes, "!gzip"},
		{"GET /?Content-Encoding=br" + takes, "!gzip"},
		{"GET /?Cache-Control=no-transform" + takes, "!gzip"},
	})
	for major := 1; major <= 2; major++ {
		resp, err := e.browser(major, 0).Do(e.request("GET /stream"+takes, nil))
		e.must(err)
		plain, err := gzip.NewReader(resp.Body)
		e.must(err)
		_, err = io.ReadFull(plain, make([]byte, len("first\n"))) // it does not wait for the rest
		e.must(err)
		proceed <- struct{}{}
		if rest, err := io.ReadAll(plain); err != nil || string(rest) != text {
			t.Errorf("HTTP/%d: %d bytes, %v", major, len(rest), err)
		}
		e.must(resp.Body.Close())
	}
}

func TestIngressGRPCWeb(t *testing.T) {
	t.Parallel()
	e := newEntrance(t, shopSite(`, "grpc_web": true`), l7test.App(t, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		if r.ProtoMajor != 2 || r.Header.Get("Content-Type") != "application/grpc+proto" || r.Header.Get("Te") != "trailers" {
			t.Errorf("the application got %s with %v", r.Proto, r.Header)
		}
		w.Header().Set("Content-Type", "application/grpc+proto")
		_, _ = w.Write(body)
		w.Header().Set(http.TrailerPrefix+"Grpc-Status", "0")
	}))
	message, encode := "\x00\x00\x01\x00\x00"+strings.Repeat("m", 1<<16), base64.StdEncoding.EncodeToString
	for major := 1; major <= 2; major++ {
		c := e.browser(major, 0)
		for format, sent := range map[string]string{"web": message, "web-text": encode([]byte(message[:4])) + encode([]byte(message[4:]))} {
			contentType := "application/grpc-" + format + "+proto"
			resp, body := l7test.Do(t, c, e.request("POST /a.B/C|Content-Type: "+contentType, strings.NewReader(sent)))
			if format == "web-text" {
				body = regexp.MustCompile(`[^=]+=*`).ReplaceAllStringFunc(body, func(part string) string {
					plain, err := base64.StdEncoding.DecodeString(part)
					e.must(err)
					return string(plain)
				})
			}
			if body != message+"\x80\x00\x00\x00\x0fgrpc-status:0\r\n" || resp.Header.Get("Content-Type") != contentType || len(resp.Trailer) > 0 {
				t.Errorf("HTTP/%d, %s: %+v, %.40q", major, format, resp, strings.TrimPrefix(body, message))
			}
		}
		if resp, _ := l7test.Do(t, c, e.request("POST /a.B/C|Content-Type: application/grpc-web-text+proto", strings.NewReader("no base64"))); resp.Header.Get("Grpc-Status") != "13" {
			t.Errorf("HTTP/%d, no base64: %+v", major, resp)
		}
	}
}

// TestIngressDeadlinesEjectNothing: anybody can send a grpc-timeout that no instance meets.
func TestIngressDeadlinesEjectNothing(t *testing.T) {
	t.Parallel()
	var late atomic.Int32
	e := newEntrance(t, shopSite(`, "rules": [{"balance": "round_robin"}]`), l7test.App(t, repeatsHead), l7test.App(t, func(_ http.ResponseWriter, r *http.Request) {
		late.Add(1)
		<-r.Context().Done()
	}))
	c := e.browser(2, 0)
	check.Eventually(t, "many deadlines have passed", func() bool {
		// On a busy machine the deadline can also pass in the middle of a response, which cancels the stream.
		resp, err := c.Do(e.request("POST /a.B/C|Content-Type: application/grpc|Grpc-Timeout: 20m", nil))
		if err == nil {
			_ = resp.Body.Close()
		} else if !strings.Contains(err.Error(), "CANCEL") {
			t.Fatal(err)
		}
		return late.Load() > 12
	})
	if n := e.a.metric("mesh_ejections_total"); n != 0 {
		t.Errorf("%v ejections", n)
	}
}

func TestIngressAbandonedRequests(t *testing.T) {
	t.Parallel()
	e := newEntrance(t, shopSite("")+`, "per_client": {"new_connections": "2/h"}`, l7test.App(t, func(w http.ResponseWriter, r *http.Request) {
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
	}))
	c := e.browser(2, 0)
	for range 20 {
		resp, err := c.Do(e.request("GET /", nil))
		e.must(err)
		e.must(resp.Body.Close())
	}
	check.Eventually(t, "all have ended", func() bool { return e.a.metric("mesh_requests_total") == 20 })
	wantRefused(t, e.ports["443"])
}

// TestIngressReload: changes of the spec lose no request and no WebSocket, but a deny reaches that.
func TestIngressReload(t *testing.T) {
	t.Parallel()
	e := newEntrance(t, shopSite(""), l7test.App(t, func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/socket" {
			c, _, _ := http.NewResponseController(w).Hijack()
			_, _ = io.WriteString(c, "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
			_, _ = io.Copy(c, c)
			_ = c.Close()
		}
	}))
	socket := tls.Client(dial(t, e.ports["443"]), &tls.Config{ServerName: "shop.example.com", RootCAs: e.roots, MinVersion: tls.VersionTLS13})
	e.must(e.request("GET /socket|Connection: upgrade|Upgrade: websocket", nil).Write(socket))
	if resp, err := http.ReadResponse(bufio.NewReader(socket), nil); err != nil || resp.StatusCode != http.StatusSwitchingProtocols { //nolint:bodyclose // it has none
		t.Fatal(resp, err)
	}
	var load sync.WaitGroup
	var stop atomic.Bool
	for i := range 4 {
		c := e.browser(1+i%2, 0)
		load.Go(func() {
			for !stop.Load() {
				e.expect(c, "POST /", "^200")
			}
		})
	}
	for i := range 100 {
		e.configure(strings.Replace(shopSite(fmt.Sprintf(`, "hsts": {"max_age": "%ds"}`, i)), `"name": "https"`, fmt.Sprintf(`"name": "n%d"`, i), 1))
		exchange(t, socket, "still here")
	}
	stop.Store(true)
	load.Wait()
	e.configure(shopSite("") + `, "per_client": {"concurrent": 1}`)
	e.expectAll([][]string{{"GET /", "^429"}})
	if cut := e.configure(shopSite(`, "access": [{"paths": ["/socket"], "deny": ["127.0.0.1"]}]`)); cut != 1 {
		t.Errorf("a new deny cut %d connections, want 1", cut)
	}
}

func TestIngressAllocations(t *testing.T) {
	e := newEntrance(t, webListeners+`, "per_client": {"requests": "1000000/s"}, "sites": [{"name": "all", "hosts": ["*"], "service": "api", "allow_http": true,
		"cors": {"origins": ["*"]}, "compression": {}, "access": [{"paths": ["/admin"], "allow": ["10.0.0.0/8"]}]}]`, benchApp(t))
	c := newBenchClient(t, e.ports["80"])
	const requests = 100
	per := check.Allocations(requests, func() {
		for range requests {
			c.do()
		}
	})
	if t.Logf("%.3f allocations per request through a gateway", per); per > mallocsPerRequest {
		t.Errorf("at most %.1f are accepted", mallocsPerRequest)
	}
}
