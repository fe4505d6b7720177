//go:build linux

package setup_test

import (
	"context"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/meshd/setup"
	"github.com/meshd/meshd/tests/testutil/check"
)

func (s *standIn) joinNomad() (*setup.Plan, error) {
	return s.Join(s.t.Context(), setup.HostOptions{Nomad: true}, s.token(nil))
}

func (s *standIn) read(name string) string { return string(check.Must(os.ReadFile(s.Root + name))) }

func newNomadClient(t *testing.T) *standIn {
	t.Helper()
	s := newStandIn(t)
	s.installPackage()
	s.write("/usr/lib/meshd/nomad/consul", "shim")
	s.write("/etc/meshd/consul-api.token", "token")
	return s
}

func TestNomadClient(t *testing.T) {
	t.Parallel()
	for name, joined := range map[string]bool{"new host": false, "host that has joined": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newNomadClient(t)
			s.write("/etc/meshd/nomad.token", "token")
			before := s.snapshot()
			if joined {
				s.apply(commands()[setup.Host](s))
			}
			if got := s.apply(s.joinNomad()).Changes; slices.Contains(got, "restart meshd-agent.service") != joined {
				t.Errorf("changes: %q", got)
			}
			var config agent.Config
			check.NoError(t, manifest.DecodeConfig("agent.hcl", []byte(s.read("/etc/meshd/agent.hcl")), &config))
			check.NoError(t, config.WithDefaults().Validate())
			if config.NodeName != "vm" || config.Containers == nil || config.Nomad.TokenFile == "" || config.ConsulAPI == nil || config.DNS.Consul == nil {
				t.Errorf("agent.hcl:\n%s", s.read("/etc/meshd/agent.hcl"))
			}
			if again := s.apply(s.joinNomad()); again.Changed {
				t.Errorf("the second run changes %q", again.Changes)
			}
			if notes := s.apply(s.Undo(t.Context(), setup.Host, false)).Notes; !strings.Contains(strings.Join(notes, "\n"), "Restart Nomad") {
				t.Errorf("notes of the undo: %q", notes)
			}
			s.same("after the undo", before)
		})
	}
}

func TestNomadClientNamesItsDatacenter(t *testing.T) {
	t.Parallel()

	s := newNomadClient(t)
	join := func(datacenter string) (*setup.Plan, error) {
		return s.Join(t.Context(), setup.HostOptions{Nomad: true, Datacenter: datacenter}, s.token(nil))
	}

	if _, err := join("two words"); err == nil {
		t.Error("an invalid name was accepted")
	}

	s.apply(join("dc2"))

	var config agent.Config
	check.NoError(t, manifest.DecodeConfig("agent.hcl", []byte(s.read("/etc/meshd/agent.hcl")), &config))

	if got := config.ConsulAPI.Datacenter; got != "dc2" {
		t.Errorf("the datacenter is %q", got)
	}

	for _, same := range []string{"dc2", ""} {
		if again := s.apply(join(same)); again.Changed {
			t.Errorf("a run with %q changes %q", same, again.Changes)
		}
	}

	if _, err := join("dc3"); err == nil {
		t.Error("another name was silently ignored")
	}
}

func TestNomadStartsAfterTheMesh(t *testing.T) {
	t.Parallel()

	s := newNomadClient(t)
	s.apply(s.joinNomad())

	dropIn := s.read("/etc/systemd/system/nomad.service.d/meshd.conf")
	if !strings.Contains(dropIn, "[Unit]\nWants=meshd-agent.service\nAfter=meshd-agent.service mesh-proxy.service\n\n") {
		t.Errorf("Nomad must start after the mesh, and have no stronger dependency on it:\n%s", dropIn)
	}

	template := string(check.Must(os.ReadFile("../../../ansible/roles/agent/templates/meshd.conf.j2")))
	template = strings.NewReplacer(
		"{% if mesh__consul_token and not mesh__nomad_tokenless | bool %}\n", "", "{% endif %}\n", "", "{{ mesh__consul_token }}", "/etc/meshd/consul-api.token",
	).Replace(template)
	if template != dropIn {
		t.Errorf("the Ansible role writes a different drop-in:\n%s", template)
	}

	// An upgrade replaces these units, and must not create a cycle on a host that orders them after Nomad.
	for _, unit := range []string{"../systemd/meshd-agent.service", "../../mesh-proxy/systemd/mesh-proxy.service"} {
		if strings.Contains(string(check.Must(os.ReadFile(unit))), "nomad.service") {
			t.Errorf("%s refers to Nomad's unit", unit)
		}
	}
}

func TestNomadGetsItsToken(t *testing.T) {
	t.Parallel()

	const tokenFile = "/etc/meshd/consul-api.token"

	s := newNomadClient(t)
	check.NoError(t, os.Chmod(s.Root+tokenFile, 0o644))
	s.apply(s.joinNomad())

	if got := s.read("/etc/systemd/system/nomad.service.d/meshd.conf"); !strings.Contains(got, "CONSUL_HTTP_TOKEN_FILE="+tokenFile) {
		t.Errorf("Nomad's unit doesn't name the token's file:\n%s", got)
	}
	if mode := check.Must(os.Stat(s.Root + tokenFile)).Mode().Perm(); mode != 0o600 {
		t.Errorf("the token's file has mode %o", mode)
	}

	s.nomadUser = "nomad"
	if changes := check.Must(s.joinNomad()).Preview().Changes; !slices.Contains(changes, "change the owner of "+tokenFile+" to nomad") {
		t.Errorf("Nomad's user can't read the token after the changes %q", changes)
	}
}

func TestTasksDoNotInheritTheTokenFile(t *testing.T) {
	t.Parallel()

	for _, row := range []struct {
		version, user, option string
		getsToken             bool
	}{
		{"1.7.7", "", "", false},
		{"1.9.3+ent", "nomad", "", false},
		{"1.9.4", "", "", true},
		{"1.11.3", "", `# "env.denylist" = "SECRET"`, true},
		{"1.11.3", "", `"env.denylist" = "SECRET"`, false},
		{"1.11.3", "", `"env.blacklist" = ""`, false},
		{"1.7.7", "", `"env.denylist" = "SECRET,CONSUL_HTTP_TOKEN_FILE"`, true},
		{"1.7.7", "scheduler", "", true}, // the agent wouldn't recognize it
	} {
		s := newNomadClient(t)
		s.nomadUser, s.facts["passwd "+row.user] = row.user, true
		s.write("/etc/nomad.d/client.hcl", "client {\n  options {\n    "+row.option+"\n  }\n}\n")
		s.Exec = func(ctx context.Context, program string, args ...string) (string, error) {
			if program == "nomad" {
				return "Nomad v" + row.version, nil
			}

			return s.exec(ctx, program, args...)
		}
		s.apply(s.joinNomad())

		if got := s.read("/etc/systemd/system/nomad.service.d/meshd.conf"); strings.Contains(got, "CONSUL_HTTP_TOKEN_FILE") != row.getsToken {
			t.Errorf("%+v: the drop-in is:\n%s", row, got)
		}
	}
}

func TestNomadKeepsItsCNIPath(t *testing.T) {
	t.Parallel()
	s := newNomadClient(t)
	for _, row := range []struct{ file, text, want string }{
		{"a.hcl", "client {\n # cni_path = \"/old\"\n // cni_path = \"/old\"\n}", "/opt/cni/bin:/usr/libexec/cni"},
		{"b.hcl", "client {\n  cni_path = \"/usr/lib/cni:/srv/cni\"\n}", "/usr/lib/cni:/srv/cni"},
		{"c.json", `{"data_dir": "/opt/nomad", "client": {"cni_path": "/json"}}`, "/json"},
		{"d.hcl.bak", `client { cni_path = "/backup" }`, "/json"},
	} {
		s.write("/etc/nomad.d/"+row.file, row.text)
		s.apply(s.joinNomad())
		if got := s.read("/etc/nomad.d/zz-meshd.hcl"); !strings.Contains(got, `"/usr/lib/meshd/nomad/cni:`+row.want+`"`) {
			t.Errorf("with %s, want %s in:\n%s", row.file, row.want, got)
		}
	}
	s.write("/etc/nomad.d/zz-meshd.hcl", "# edited")
	if got := s.apply(s.joinNomad()); got.Changed {
		t.Errorf("with an edited file, the command changes %q", got.Changes)
	}
}

func TestNomadRefusals(t *testing.T) {
	t.Parallel()
	for want, prepare := range map[string]func(*standIn){
		"install the package":         func(s *standIn) { check.NoError(s.t, os.RemoveAll(s.Root+"/usr/lib/meshd")) },
		"consul-api.token is missing": func(s *standIn) { check.NoError(s.t, os.Remove(s.Root+"/etc/meshd/consul-api.token")) },
		"agent:\nnomad {}\n":          func(s *standIn) { s.write("/etc/meshd/agent.hcl", "containers {}\nconsul_api {}\n") },
	} {
		s := newNomadClient(t)
		prepare(s)
		before := s.snapshot()
		_, err := s.joinNomad()
		wantError(t, err, want)
		s.same("after the refusal", before)
	}
}
