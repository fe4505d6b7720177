//go:build integration

package xds_test

import (
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"slices"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

func TestEnvoyDoesNotShowGatewaysAsLocalhost(t *testing.T) {
	t.Parallel()

	r := newRig(t)
	app := listen(t)

	go func() {
		_ = http.Serve(app, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { _, _ = io.WriteString(w, r.RemoteAddr) }))
	}()

	r.plan.Inbounds[0].Local, r.plan.Inbounds[1].Local = app.Addr().String(), app.Addr().String()
	r.enforce(allow("edge"))

	edge := r.own.cert(service("edge"))
	protocols := map[string]string{"web": "http/1.1", "raw": "mesh-tcp"}

	fromLocalhost := func(port string, alpn ...string) bool {
		status, _, client := r.dial(edge, port, alpn...).ask("GET / HTTP/1.1\r\nHost: api\r\n")
		if status != http.StatusOK {
			t.Fatalf("port %s, ALPN %q: got status %d", port, alpn, status)
		}

		return netip.MustParseAddrPort(client).Addr() == netip.MustParseAddr("127.0.0.1")
	}

	for port, alpn := range protocols {
		for range 2 { // the second round could reuse the other kind's connection
			if !fromLocalhost(port, alpn) {
				t.Errorf("port %s: a service does not appear as localhost", port)
			}

			if fromLocalhost(port, "mesh-ingress/"+alpn, alpn) {
				t.Errorf("port %s: a gateway appears as localhost", port)
			}
		}

		if status, _, _ := r.dial(r.own.cert(service("other")), port, "mesh-ingress/"+alpn, alpn).ask("GET / HTTP/1.1\r\nHost: api\r\n"); status == http.StatusOK {
			t.Errorf("port %s: a gateway without an intention was allowed", port)
		}
	}

	r.plan.Inbounds = slices.Clone(r.plan.Inbounds)
	r.plan.Inbounds[0].IngressFromLocalhost, r.plan.Inbounds[1].IngressFromLocalhost = true, true
	r.enforce(allow("edge"))

	for port, alpn := range protocols {
		check.Eventually(t, fmt.Sprintf("ingress_from_localhost applies to port %s", port), func() bool {
			return fromLocalhost(port, "mesh-ingress/"+alpn, alpn)
		})
	}
}
