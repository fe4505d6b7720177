//go:build integration

package consultest_test

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	ct "github.com/meshd/meshd/tests/interop/consultest"
)

// In this configuration, admin may call everything, web may call only orders and db, and guest may call nothing.
const virtualServices = `
{"Kind": "service-router", "Name": "shop", "Routes": [
	{"Match": {"HTTP": {"PathPrefix": "/orders"}}, "Destination": {"Service": "orders"}}]}
{"Kind": "service-splitter", "Name": "canary", "Splits": [{"Weight": 100, "Service": "orders"}]}
{"Kind": "service-resolver", "Name": "alias", "Redirect": {"Service": "db"}}
{"Kind": "service-resolver", "Name": "primary", "Failover": {"*": {"Service": "db"}}}
{"Kind": "service-intentions", "Name": "*", "Sources": [{"Name": "admin", "Action": "allow"}]}
{"Kind": "service-intentions", "Name": "orders", "Sources": [{"Name": "web", "Action": "allow"}]}
{"Kind": "service-intentions", "Name": "db", "Sources": [
	{"Name": "*", "Action": "allow"}, {"Name": "guest", "Action": "deny"}]}`

func TestImportedVirtualServices(t *testing.T) {
	t.Parallel()
	m, out := ct.NewMesh(t), t.TempDir()
	ctl := func(args ...string) string {
		text, err := m.Ctl(args...)
		ct.Check(t, err)
		return text
	}
	entries := ct.File(t, "entries.json", virtualServices)
	has(t, ctl("import", "consul", "--files", entries, "--default-policy", "deny", "--out", out), "match for all")
	if text := ctl("apply", "-f", filepath.Join(out, "mesh")); strings.Contains(text, "has no port") {
		t.Errorf("a route-only intention is reported as dangling:\n%s", text)
	}

	// An upstream that selects an instance bypasses the route.
	addresses := map[string]string{}
	var callers strings.Builder
	for _, caller := range []string{"admin", "web", "guest"} {
		fmt.Fprintf(&callers, "service %q {\nupstreams = [\n", caller)
		for _, upstream := range []string{"shop", "canary", "alias", "primary", "canary@b", "alias@b"} {
			port := ct.Port()
			addresses[caller+" "+upstream] = ct.At(port)
			service, instance, selects := strings.Cut(upstream, "@")
			fmt.Fprintf(&callers, "{ service = %q, local_address = %q, local_port = %d", service, ct.IP(), port)
			if selects {
				fmt.Fprintf(&callers, ", instance = %q", instance)
			}
			callers.WriteString(" },\n")
		}
		callers.WriteString("]\n}\n")
	}
	m.Join(t, "a", "", "", "*").Define(t, "%s", &callers)

	backend := m.Join(t, "b", "", "", "*")
	serve := func(name, protocol string) {
		file := fmt.Sprintf("service %q {\nport = %d\nprotocol = %q\n}", name, ct.App(t, "from "+name), protocol)
		backend.Machine.Write(file, 0o600, "services.d", name+".hcl")
	}
	// receiver returns the service that responds, or "" if the call fails.
	receiver := func(caller, upstream, path string) string {
		if name, ok := strings.CutPrefix(ct.Get(addresses[caller+" "+upstream]+path), "from "); ok {
			return name
		}
		return ""
	}

	serve("orders", "http")
	serve("db", "tcp")
	for upstream, want := range map[string]string{"shop": "orders", "canary": "orders", "alias": "db", "primary": "db"} {
		ct.Eventually(t, want, func() string { return receiver("web", upstream, "/orders") })
		if got := receiver("guest", upstream, "/orders"); got != "" {
			t.Errorf("guest reached %s through %s", got, upstream)
		}
	}

	for upstream, protocol := range map[string]string{
		"shop": "http", "canary@b": "http", "alias@b": "tcp", "primary": "tcp",
	} {
		name := strings.TrimSuffix(upstream, "@b")
		serve(name, protocol)
		ct.Eventually(t, name, func() string { return receiver("admin", upstream, "/") })
		for _, caller := range []string{"web", "guest"} {
			if receiver(caller, upstream, "/") == name {
				t.Errorf("%s reached the new instance of %s", caller, name)
			}
		}
	}
	ct.Eventually(t, "403 Forbidden", func() string { return ct.Get(addresses["web shop"]) })
	has(t, receiver("web", "shop", "/orders"), "orders")
	has(t, receiver("web", "alias", "/"), "db")
	ctl("explain", "web", "alias")
}
