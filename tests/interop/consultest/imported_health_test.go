//go:build integration

package consultest_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"
	"github.com/rogpeppe/go-internal/txtar"

	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
)

// copyImportedFiles installs the service files of the node c1. A new comment makes the agent read them again.
func copyImportedFiles(h *ct.Host, out, comment string) {
	for _, file := range check.Must(filepath.Glob(out + "/hosts/c1/services.d/*")) {
		h.Machine.Write(string(check.Must(os.ReadFile(file)))+comment, 0o600, "services.d", filepath.Base(file))
	}
}

// respondersAt returns a function that calls a port several times, and lists the distinct responses.
func respondersAt(port uint16) func() string {
	return func() string {
		var all []string
		for range 40 {
			all = append(all, ct.Get(ct.At(port)))
		}

		slices.Sort(all)

		return strings.Join(slices.Compact(all), " ")
	}
}

// TestHealthSurvivesTheMove imports a healthy instance, a failing one, and one in maintenance.
func TestHealthSurvivesTheMove(t *testing.T) {
	t.Parallel()

	for name, withFiles := range map[string]bool{"with files": true, "without files": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			upstream := ct.Port()
			service := func(id string, failing bool) string {
				port := ct.App(t, id)

				target := fmt.Sprint("127.0.0.1:", port)
				if failing {
					target = ct.At(ct.Port())
				}

				return fmt.Sprintf(`{"name": "api", "id": %q, "port": %d, "check": {"tcp": %q, "interval": "1s"},
					"connect": {"sidecar_service": {}}}`, id, port, target)
			}
			config := ct.File(t, "host.json", fmt.Sprintf(`{"services": [%s, %s, %s,
				{"name": "web", "connect": {"sidecar_service": {"proxy": {"upstreams": [
					{"destination_name": "api", "local_bind_address": %q, "local_bind_port": %d}]}}}}]}`,
				service("failing", true), service("healthy", false), service("resting", false), ct.IP(), upstream))

			old := ct.RealConsul(t, consulcmd.Packaged, "-config-file", config)
			ct.Check(t, old.Agent().EnableServiceMaintenance("resting", "new disks"))
			ct.Eventually(t, "failing=critical healthy=passing resting=maintenance", healthOf(old.Client, "api", nil))
			ct.Eventually(t, "web-sidecar-proxy=critical", healthOf(old.Client, "web-sidecar-proxy", nil))

			m, out := ct.NewMesh(t), t.TempDir()
			source, failing := []string{"import", "consul", "--http-addr", old.Address}, "failing=maintenance"

			if withFiles {
				source, failing = append(source, "--files", config), "failing=critical"
			}

			check.Must(m.Ctl(append(source, "--out", out)...))

			verdict, err := m.Ctl(append(source, "--verify", out)...)
			if (err == nil) != withFiles {
				t.Errorf("--verify: %v\n%s", err, verdict)
			}

			check.Must(m.Ctl("apply", "-f", out+"/mesh"))
			m.Apply(policies)

			h := m.Join(t, "c1", "", "", "*")
			admin := ct.SDK(t, h.API, m.Token(t, "admin").Secret)

			expect := func(resting, responders string) {
				t.Helper()
				ct.Eventually(t, failing+" healthy=passing resting="+resting, healthOf(admin, "api", nil))
				ct.Eventually(t, responders, respondersAt(upstream))
			}
			restart := func(comment string) {
				h.Agent.Kill()
				copyImportedFiles(h, out, comment)
				h.StartAgent()
			}

			copyImportedFiles(h, out, "")
			expect(api.HealthMaint, "healthy")
			restart("# second copy\n")
			expect(api.HealthMaint, "healthy")

			checks, _, err := admin.Health().Checks("api", &api.QueryOptions{Filter: `Notes == "new disks"`})
			if err != nil || len(checks) != 1 {
				t.Errorf("the reason isn't listed: %v, %v", checks, err)
			}

			for _, policy := range []string{"read-only", "drain"} {
				has(t, ct.SDK(t, h.API, m.Token(t, policy).Secret).Agent().DisableServiceMaintenance("resting"), "403")
			}

			ct.Check(t, admin.Agent().DisableServiceMaintenance("resting"))
			expect(api.HealthPassing, "healthy resting")
			restart("# third copy\n")
			expect(api.HealthPassing, "healthy resting")

			// As in Consul, maintenance outlasts a new registration.
			ct.Check(t, admin.Agent().EnableServiceMaintenance("resting", ""))
			expect(api.HealthMaint, "healthy")
			ct.Check(t, admin.Agent().ServiceRegister(&api.AgentServiceRegistration{Name: "api", ID: "resting"}))
			expect(api.HealthMaint, "healthy")
			ct.Check(t, admin.Agent().DisableServiceMaintenance("resting"))
			expect(api.HealthPassing, "healthy resting")
		})
	}
}

// TestDeregistrationBeforeTheFile also checks that a token can't remove another service's instance in advance.
func TestDeregistrationBeforeTheFile(t *testing.T) {
	t.Parallel()

	m, old, out := ct.NewMesh(t), ct.RealConsul(t, consulcmd.Packaged), t.TempDir()
	returned := ct.Service(t, "web", "web-returned")

	for _, r := range []*api.AgentServiceRegistration{
		ct.Service(t, "db", "db-1"), ct.Service(t, "web", "web/gone"), ct.Service(t, "web", "web-kept"), returned,
	} {
		ct.Check(t, old.Agent().ServiceRegister(r))
	}

	check.Must(m.Ctl("import", "consul", "--http-addr", old.Address, "--out", out))
	m.Apply(policies)

	h := m.Join(t, "c1", "", "", "*")
	admin := ct.SDK(t, h.API, m.Token(t, "admin").Secret)
	web := ct.SDK(t, h.API, m.Token(t, "web").Secret).Agent()

	has(t, web.ServiceDeregister("web/gone"), "404")
	has(t, web.ServiceDeregister("db-1"), "404")
	has(t, ct.SDK(t, h.API, m.Token(t, "drain").Secret).Agent().ServiceDeregister("web-kept"), "404")
	ct.Check(t, web.ServiceRegister(returned))
	ct.Check(t, web.ServiceDeregister(returned.ID))

	h.Agent.Kill()
	copyImportedFiles(h, out, "")
	h.StartAgent()

	ct.Eventually(t, "web web-kept []", func() string { return listedTags(admin, "web") })
	ct.Eventually(t, "db db-1 []", func() string { return listedTags(admin, "db") })
}

// TestFilesFromEarlierImports runs the unedited output of released importers, except for its ports.
func TestFilesFromEarlierImports(t *testing.T) {
	t.Parallel()

	for _, name := range []string{"0.5.0-files", "0.5.0-live", "0.6.0-files", "0.6.0-live"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			upstream, out := ct.Port(), t.TempDir()
			ports := strings.NewReplacer(
				"18080", fmt.Sprint(ct.App(t, "blue")), "18081", fmt.Sprint(ct.App(t, "green")),
				"19000", fmt.Sprint(upstream), "127.0.0.99", ct.IP(),
			)
			archive := string(check.Must(os.ReadFile("testdata/imported/" + name + ".txtar")))
			ct.Check(t, txtar.Write(txtar.Parse([]byte(ports.Replace(archive))), out))

			m := ct.NewMesh(t)
			check.Must(m.Ctl("apply", "-f", out+"/mesh"))

			h := m.Join(t, "c1", "", "", "*")
			admin := ct.SDK(t, h.API, m.Token(t, "admin").Secret)

			expect := func(health, responders string) {
				t.Helper()
				ct.Eventually(t, health, healthOf(admin, "api", nil))
				ct.Eventually(t, responders, respondersAt(upstream))
			}

			copyImportedFiles(h, out, "")
			expect("api-blue=passing api-green=passing", "blue green")

			ct.Check(t, admin.Agent().EnableServiceMaintenance("api-blue", "deploy"))
			expect("api-blue=maintenance api-green=passing", "green")
			ct.Check(t, admin.Agent().DisableServiceMaintenance("api-blue"))
			expect("api-blue=passing api-green=passing", "blue green")

			if err := admin.Agent().ServiceDeregister("api-blue"); name == "0.6.0-live" {
				ct.Check(t, err)
				expect("api-green=passing", "green")
			} else {
				has(t, err, "400")
			}
		})
	}
}
