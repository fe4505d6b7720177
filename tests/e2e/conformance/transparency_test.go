//go:build integration

package conformance_test

import (
	"bytes"
	"cmp"
	"compress/gzip"
	"encoding/json"
	"fmt"
	"hash/crc32"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	gocmp "github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/tests/e2e/conformance/rig"
	"github.com/meshd/meshd/tests/testutil/check"
)

// A feature is a site with some settings enabled. Its rewrite, if any, removes prefix.
type feature struct {
	name, prefix, settings string
	adds                   []string // the response headers that it exists to add
}

func features() []feature {
	const (
		compression = `"compression": {}`
		cors        = `"cors": {"origins": ["https://page.test"], "credentials": true}`
		limits      = `"max_body_bytes": 1000000, "access": [{"paths": ["/manage"], "allow": ["192.0.2.0/24"]}, {"rate": "100000/s"}]`
		groups      = `"rules": [{"match": {"path_regex": "/app/(.*)"}, "rewrite": {"path": "/$1"}}]`
	)
	grants := []string{"Access-Control-Allow-Origin", "Access-Control-Allow-Credentials"}
	return []feature{
		{name: "plain"},
		{name: "compression", settings: compression},
		{name: "cors", settings: cors, adds: grants},
		{name: "limits", settings: limits},
		{name: "redirects", settings: `"rules": [{"match": {"path": "/old"}, "redirect": {"path": "/"}}]`},
		{name: "prefix", prefix: "/app", settings: `"rules": [{"match": {"path_prefix": "/app/"}, "rewrite": {"path_prefix": "/"}}]`},
		{name: "groups", prefix: "/app", settings: groups},
		{
			name: "everything", prefix: "/app", adds: slices.Concat(grants, []string{"Strict-Transport-Security", "Access-Control-Expose-Headers"}),
			settings: strings.Join([]string{compression, cors, limits, groups, `"hsts": {}, "grpc_web": true`}, ","),
		},
	}
}

// A probe is a request, written as "METHOD TARGET|Name: value|…". $host is the site's host. $etag and $date are the validators
// that the same client got for /page.txt. The pseudo-header Body sends that page, with a length or in chunks.
type probe struct {
	request string
	// With the features in differs, or all of them for "*", the response must differ from the direct one and have this status.
	differs string
	status  int
}

// probes returns the requests to compare. "Differences from a direct connection" in docs/reference/gateways.md explains each exception.
func probes() []probe {
	const pathRules = "limits redirects prefix groups everything"
	all := []probe{
		{"GET /page.txt|Accept-Encoding: gzip|Range: bytes=5-|If-Match: $etag", "compression everything", 200},
		{"GET /page.txt|Accept-Encoding: gzip|Range: bytes=5-|If-Range: $etag", "compression everything", 200},
		{"GET /echo/|Host: $HOST", "*", 200},
		{"GET /echo/|Host: $host.:443", "*", 200},
		{"GET /echo/|Host: $host:", "*", 400},
		{"GET /echo/|Traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", "*", 200},
		{"GET /echo/a%5Cb", pathRules, 400},
		{"GET /echo/a/..%5Cb", "*", 400},
		{"GET /echo/caf%E9", pathRules, 400},
		{"GET /echo/a%0Ab", pathRules, 400},
		{"GET /echo/a%25252Fb", pathRules, 400},
		{"GET /echo/a/./b", "groups everything", 200},
		{"GET /%256Danage", "limits everything", 403},
	}
	add := func(start string, endings ...string) {
		for _, ending := range endings {
			all = append(all, probe{request: start + ending})
		}
	}
	for _, start := range []string{"GET /page.txt", "HEAD /page.txt", "GET /page.txt|Accept-Encoding: gzip|Origin: https://page.test", "HEAD /page.txt|Accept-Encoding: gzip"} {
		add(start, "", "|If-None-Match: $etag", `|If-None-Match: "other", $etag`, "|If-None-Match: *", `|If-None-Match: "other"`, `|If-Match: "other"`,
			"|If-Match: $etag", `|If-Match: "other", $etag`,
			"|If-Modified-Since: $date", "|If-Unmodified-Since: $date", "|Range: bytes=0-", "|Range: bytes=10-2999", "|Range: bytes=-5", "|Range: bytes=0-1,5-2999",
			"|Range: bytes=999999-", "|Range: bytes=5-|If-Range: $date", `|Range: bytes=5-|If-Range: "other"`)
	}
	add("GET /page.txt|", "Range: bytes=5-|If-Range: $etag", "Origin: https://other.test", "Origin: null")
	add("GET /page.txt|Accept-Encoding: ", "br", "identity", "*", "gzip;q=0", "br, gzip; q=0.0", "gzip;q=0.5")
	for target := range strings.FieldsSeq("/folder /folder?a=b /missing /empty.txt /zipped/page.txt /no-content") {
		add("GET "+target, "", "|Accept-Encoding: gzip")
	}
	add("GET /echo/|Host: $host", ":80", ":443", ":8443")
	add("GET /page.txt|Host: ", "$HOST", "$host.", "$HOST.:80")
	add("GET /echo/", strings.Fields("a%2Fb a%2fb release%252F1.2 %2541 a%2520b 100%25 a//b a;b=c a+b%20c caf%c3%a9 %7Ea a:b@c $1 a..b .well-known ..a%2Fb "+
		"a%3Fb%23c https://a.test/b https%3A%2F%2Fa.test https%253A%252F%252Fa.test ? ?a=1&a=2;b ?a=%zz ?a=/../%2F ?a[]={b}")...)
	add("GET /echo/|", "Cookie: a=1; b=2", "Authorization: Basic YTpi", "X_Custom: 1", "X-Custom: a,  b", "X-Custom: café")
	add("OPTIONS /echo/", "", "|Origin: https://page.test", "|Access-Control-Request-Method: PUT")
	add("", "POST /echo/", "DELETE /echo/", "PROPFIND /echo/", "QUERY /echo/", "POST /page.txt")
	add("PUT /upload.txt|Body: ", "length", "chunks", "length|Expect: 100-continue", "chunks|Expect: 100-continue")
	return all
}

func samplePage() string { return strings.Repeat("a line of the page\n", 1000) }

// fileServer starts nginx, and returns its address and document root.
func fileServer(t *testing.T) (address, root string) {
	t.Helper()
	root = t.TempDir()
	err := os.Mkdir(filepath.Join(root, "folder"), 0o700)
	for name, text := range map[string]string{"page.txt": samplePage(), "empty.txt": ""} {
		err = cmp.Or(err, os.WriteFile(filepath.Join(root, name), []byte(text), 0o600))
	}
	if err != nil {
		t.Fatal(err)
	}
	address, file := socket(t)
	p, err := rig.StartNginx(t.TempDir(), "events {}", fmt.Sprintf(`
  access_log off;
  underscores_in_headers on;
  keepalive_requests 1000000;
  server {
    listen %s;
    root %s;
    absolute_redirect off;
    add_header Set-Cookie a=1;
    add_header Set-Cookie b=2;
    add_header Vary Cookie;
    location /upload.txt { dav_methods PUT; }
    location /zipped/ { alias %[2]s/; gzip on; gzip_types text/plain; }
    location /no-content { return 204; }
    location /echo/ { return 200 "$request_method $request_uri $http_host $http_cookie $http_authorization $http_x_custom $http_traceparent"; }
  }
`, address, root), []*os.File{file}, func(string) {})
	stopAtEnd(t, p, err)
	return address, root
}

// A visitor is a client with one route to the application.
type visitor struct {
	*http.Transport
	url, root string
}

func (v visitor) send(t *testing.T, text string) (*http.Response, []byte) {
	t.Helper()
	parts := strings.Split(text, "|")
	method, target, _ := strings.Cut(parts[0], " ")
	req := check.Must(http.NewRequestWithContext(t.Context(), method, v.url+target, nil))
	for _, field := range parts[1:] {
		switch name, value, _ := strings.Cut(field, ": "); name {
		case "Host":
			req.Host = cmp.Or(req.Header.Get(name), value)
			req.Header.Set(name, req.Host)
		case "Body":
			if req.Body = io.NopCloser(strings.NewReader(samplePage())); value == "length" {
				req.ContentLength = int64(len(samplePage()))
			}
		default:
			req.Header.Add(name, value)
		}
	}
	resp, err := v.RoundTrip(req)
	if err != nil {
		t.Fatalf("%s: %v", text, err)
	}
	defer resp.Body.Close() //nolint:errcheck // it was only read
	return resp, check.Must(io.ReadAll(resp.Body))
}

// An experience is the result of a request, without the details that a client doesn't depend on.
type experience struct {
	Status         int
	Header         http.Header
	Body, Uploaded string
}

func (v visitor) visit(t *testing.T, f feature, request string) experience {
	t.Helper()
	host, takesGzip := f.name+".example.com", strings.Contains(request+"|", ": gzip|") || strings.Contains(request, "q=0.5")
	request = strings.NewReplacer("$host", host, "$HOST", strings.ToUpper(host)).Replace(request + "|Host: $host")
	if strings.Contains(request, "$etag") || strings.Contains(request, "$date") {
		first, _ := v.send(t, "GET /page.txt|Host: "+host+map[bool]string{true: "|Accept-Encoding: gzip"}[takesGzip]) //nolint:bodyclose // send closes it
		request = strings.NewReplacer("$etag", first.Header.Get("Etag"), "$date", first.Header.Get("Last-Modified")).Replace(request)
	}
	resp, body := v.send(t, request) //nolint:bodyclose // send closes it
	h, ignored := resp.Header, append([]string{"Date", "Connection"}, f.adds...)
	if takesGzip && h.Get("Content-Encoding") == "gzip" {
		body = check.Must(io.ReadAll(check.Must(gzip.NewReader(bytes.NewReader(body)))))
		h.Del("Content-Encoding")
	}
	if takesGzip && strings.Contains(f.settings, "compression") {
		h.Set("Etag", strings.Replace(h.Get("Etag"), "-gw-gzip", "", 1))
		ignored = append(ignored, "Content-Length", "Accept-Ranges")
	}
	if kind, boundary, ok := strings.Cut(h.Get("Content-Type"), "boundary="); ok {
		body = bytes.ReplaceAll(body, []byte(boundary), nil)
		h.Set("Content-Type", kind)
	}
	h.Set("Vary", strings.Join(slices.DeleteFunc(h["Vary"], func(name string) bool { return name == "Origin" || name == "Accept-Encoding" }), ","))
	for _, name := range ignored {
		h.Del(name)
	}
	upload := filepath.Join(v.root, "upload.txt")
	uploaded, _ := os.ReadFile(upload) // most requests upload nothing
	_ = os.Remove(upload)
	summary := func(b []byte) string { return fmt.Sprintf("%.150s (%x)", b, crc32.ChecksumIEEE(b)) }
	return experience{resp.StatusCode, h, summary(body), summary(uploaded)}
}

// TestTransparency sends the same requests to nginx directly and through each gateway feature, and compares the results.
func TestTransparency(t *testing.T) {
	t.Parallel()
	var sites []gateway.Site
	for _, f := range features() {
		site := gateway.Site{Name: f.name, Hosts: []string{f.name + ".example.com"}, Service: "app", AllowHTTP: true}
		if err := json.Unmarshal([]byte("{"+f.settings+"}"), &site); err != nil {
			t.Fatal(err)
		}
		sites = append(sites, site)
	}
	address, root := fileServer(t)
	p := pair(t, address, catalog.ProtocolHTTP, sites...)
	client := func(url string, http2 bool) visitor {
		tr := &http.Transport{DisableCompression: true, TLSClientConfig: p.GatewayTLS(), ForceAttemptHTTP2: http2, ExpectContinueTimeout: patience}
		t.Cleanup(tr.CloseIdleConnections)
		return visitor{tr, url, root}
	}
	direct := client("http://"+address, false)
	for _, f := range features() {
		routes := map[string]visitor{
			"HTTP": client("http://"+p.HTTP+f.prefix, false), "HTTPS": client("https://"+p.HTTPS+f.prefix, false), "HTTP/2": client("https://"+p.HTTPS+f.prefix, true),
		}
		for _, one := range probes() {
			want, explained := direct.visit(t, f, one.request), one.differs == "*" || slices.Contains(strings.Fields(one.differs), f.name)
			for protocol, v := range routes {
				got := v.visit(t, f, one.request)
				if diff := gocmp.Diff(want, got); (diff != "") != explained || explained && got.Status != one.status {
					t.Errorf("%s over %s: %s: status %d, difference expected: %t (-direct +gateway):\n%s", f.name, protocol, one.request, got.Status, explained, diff)
				}
			}
		}
	}
	t.Logf("compared %d requests through %d sites over 3 protocols", len(probes()), len(features()))
}
