package dataplane_test

import (
	"io"
	"net"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/l7test"
)

// callMarked sends a request as a reverse proxy does, and returns the response's headers and body.
func (m *mesh) callMarked(t *testing.T, client *http.Client, path, marker string) (http.Header, string) {
	t.Helper()

	request := check.Must(http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+m.upstream+path, nil))
	request.Header.Set("Mesh-Client", marker)

	response, err := client.Do(request)
	check.NoError(t, err)
	defer func() { _ = response.Body.Close() }()

	return response.Header, string(check.Must(io.ReadAll(response.Body)))
}

func TestReverseProxySessionsAreNotLocalhost(t *testing.T) {
	t.Parallel()

	marking := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 8)}}

	for _, protocol := range []catalog.Protocol{catalog.ProtocolTCP, catalog.ProtocolAuto} {
		m := newMesh(t, options{protocol: protocol, apps: []string{serveClientReport(t)}, intention: allow()})

		conn := check.Must(marking.DialContext(t.Context(), "tcp", m.upstream))
		t.Cleanup(func() { _ = conn.Close() })

		if from := readLine(t, conn); isLocalhost(from) {
			t.Errorf("%s: a marked session came from %s", protocol, from)
		}

		if from := readLine(t, dial(t, m.upstream)); !isLocalhost(from) {
			t.Errorf("%s: the next session came from %s, want localhost", protocol, from)
		}
	}

	// A reverse proxy in TCP mode can't add a header to the requests that it forwards.
	m := newMesh(t, options{protocol: catalog.ProtocolAuto, apps: []string{l7test.App(t, reportsClient)}, intention: allow()})
	client := &http.Client{Transport: &http.Transport{DialContext: marking.DialContext, DisableKeepAlives: true}}

	if from := get(t, client, http.MethodGet, "http://"+m.upstream+"/", "").body; isLocalhost(from) {
		t.Errorf("a request on a marked connection came from %s", from)
	}
}

func TestReverseProxyClientsAreNotLocalhost(t *testing.T) {
	t.Parallel()

	for protocol, version := range map[catalog.Protocol]int{catalog.ProtocolAuto: 1, catalog.ProtocolHTTP: 1, catalog.ProtocolHTTP2: 2} {
		m := newMesh(t, options{protocol: protocol, apps: []string{l7test.App(t, reportsClient)}, intention: allow()})
		client := l7test.Client(t, version)

		for _, marker := range []string{"public", "127.0.0.1"} {
			if _, from := m.callMarked(t, client, "/", marker); isLocalhost(from) {
				t.Errorf("%s: a request marked %q came from %s", protocol, marker, from)
			}

			if from := get(t, client, http.MethodGet, "http://"+m.upstream+"/", "").body; !isLocalhost(from) {
				t.Errorf("%s: the next request came from %s, want localhost", protocol, from)
			}
		}
	}
}

func TestReverseProxyCannotChooseClientAddress(t *testing.T) {
	t.Parallel()

	m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{l7test.App(t, reportsClient)}, intention: allow()})
	m.changePort(func(in *proxy.Inbound) { in.Staged, in.AddressRelays = true, []spiffe.ID{service("web")} })

	// Each relayed address has its own connections to the application.
	client := l7test.Client(t, 1)
	_, first := m.callMarked(t, client, "/", "192.0.2.1")
	_, second := m.callMarked(t, client, "/", "192.0.2.2")

	if first != second || isLocalhost(first) {
		t.Errorf("the requests came from %s and %s, want one connection that isn't from localhost", first, second)
	}
}

func TestReverseProxyClientsGetPublicErrors(t *testing.T) {
	t.Parallel()

	rules := &intentions.Intention{Source: "web", Destination: "api", Rules: []intentions.Rule{{Action: intentions.Allow, Path: "/open"}}}
	m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{l7test.App(t, reportsClient)}, intention: rules})
	client := l7test.Client(t, 1)
	public := regexp.MustCompile(`^\d{3} [A-Za-z ]+ \(id:[0-9a-f]+\)\n$`)

	expect := func(from string) {
		header, body := m.callMarked(t, client, "/admin", "public")
		if !public.MatchString(body) || header.Get("Mesh-Error") != "" || header.Get("X-Error-Id") == "" {
			t.Errorf("%s returned %q with %v, want only a status and an ID", from, body, header)
		}

		if body := get(t, client, http.MethodGet, "http://"+m.upstream+"/admin", "").body; !strings.Contains(body, "meshctl") {
			t.Errorf("%s returned %q for an unmarked request, want the details", from, body)
		}
	}

	expect("the destination's proxy")

	m.a.plan.Clusters[0].Endpoints = nil
	m.a.apply()
	expect("the caller's proxy")
}
