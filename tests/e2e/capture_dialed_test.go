//go:build integration

package e2e_test

import (
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

// serveAddresses responds with the caller's and the dialed IP address.
func serveAddresses(h *host, address string) {
	server := &http.Server{ReadHeaderTimeout: time.Minute, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		caller, _, _ := net.SplitHostPort(r.RemoteAddr)
		dialed, _, _ := net.SplitHostPort(fmt.Sprint(r.Context().Value(http.LocalAddrContextKey)))
		_, _ = fmt.Fprintf(w, "<%s → %s>", caller, dialed)
	})}

	go server.Serve(h.Listen(address)) //nolint:errcheck // it ends with Close
	h.T.Cleanup(func() { _ = server.Close() })
}

func TestDialedAddresses(t *testing.T) {
	t.Parallel()

	r := stagesRig{newCaptureRig(t)}
	r.start()

	first := r.far.Address
	bytes := netip.MustParseAddr(first).As4()
	bytes[3] = 250
	second := netip.AddrFrom4(bytes).String()

	if out := r.far.Run("ip", "address", "add", second+"/32", "dev", "lo"); out.Code != 0 {
		t.Fatal(out.Stderr)
	}

	// db listens on all addresses, and multi only on the second one.
	serveAddresses(r.far.host, ":8081")
	serveAddresses(r.far.host, ":8082")
	serveAddresses(r.far.host, second+":8083")
	r.far.define("dialed.hcl", fmt.Sprintf(`
service "db" {
  adoptable = true
  ports = [
    { name = "http", port = 8081, protocol = "http", default = true },
    { name = "tcp", port = 8082, protocol = "tcp" },
    { name = "stopped", port = 8084, protocol = "tcp" },
  ]
}
service "multi" {
  adoptable = true
  address   = %q
  port      = 8083
  protocol  = "tcp"
}`, second))
	captureSays(t, "tcp:tcp", func() string { return r.meshctl(0, "services", "-o", "csv").Stdout })

	farCapture := func(args ...string) string {
		return r.far.Run("meshctl", append(append([]string{"capture"}, args...), "--agent-socket", r.far.Path("agent.sock"))...).Stdout
	}
	farState := func() string { return r.far.Run("sh", "-c", captureState).Stdout }
	untouched := farState()

	captureHas(t, r.ctl("capture", "on", "--confirm", "0s"), "exit 0")
	captureHas(t, farCapture("on", "--confirm", "0s"), "capture is on")
	r.meshctl(0, "intention", "allow", "web", "*", "--wait")

	adopt := func(preserve bool) {
		manifest := fmt.Sprintf(`
{kind: adoption, name: db, stage: enforced, preserve_dialed_address: %[1]t, addresses: [
  {address: "%[2]s:8081", node: far}, {address: "%[3]s:8081", node: far}, {address: "%[3]s:8082", node: far, port: tcp},
  {address: "%[2]s:8084", node: far, port: stopped}]}
---
{kind: adoption, name: multi, stage: enforced, preserve_dialed_address: %[1]t, addresses: [{address: "%[3]s:8083", node: far}]}
`, preserve, first, second)
		r.meshctl(0, "apply", "--wait", "-f", r.near.Write(manifest, 0o644, "adoption.yaml"))
	}
	sees := func(url, caller, dialed string) {
		t.Helper()
		captureSays(t, "<"+caller+" → "+dialed+">", r.get(captureWeb, url))
	}

	adopt(false)
	sees(second+":8081", r.near.Address, "127.0.0.1")
	sees(second+":8083", second, second)

	adopt(true)
	sees(first+":8081", r.near.Address, first)
	sees(second+":8081", r.near.Address, second)
	sees(second+":8082", r.near.Address, second)
	sees(second+":8083", r.near.Address, second)

	// A port without a listener refuses every connection, instead of letting it time out.
	for range 3 {
		captureHas(t, r.get(captureWeb, first+":8084")(), "curl: (7)")
	}

	// A call to the virtual address has no dialed address, like a call from an older proxy.
	sees("db.virtual.mesh", r.near.Address, first)

	// Clients outside the mesh still get their responses.
	captureHas(t, r.get(captureStranger, second+":8082")(), "<"+r.near.Address+" → "+second+">")

	captureHas(t, farCapture("off"), "capture is off")
	sees("db.virtual.mesh", first, first)

	if diff := cmp.Diff(untouched, farState()); diff != "" {
		t.Errorf("capture off left changes (-before +after):\n%s", diff)
	}
}
