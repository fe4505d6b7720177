package registry_test

import (
	"encoding/json"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/catalog"
)

const caller = "service \"web\" {\n  port = 9002\n  upstream \"api\" { local_port = 9191 }\n  upstream \"db\" { local_socket = \"/run/web/db.sock\" }\n}\n"

// TestNewcomerLoses: what a service of the host has, a new file does not get, whatever
// the order of names, and through a restart.
func TestNewcomerLoses(t *testing.T) {
	t.Parallel()
	rows := []struct{ name, file, problem string }{
		{
			"the port of an upstream", "service \"cron\" {\n  upstream \"api\" { local_port = 9191 }\n}\n",
			`2: upstreams[0].local_port: 9191 is already used by upstream api of service web, in m.hcl: choose a different one for upstream api of service cron`,
		},
		{
			"the same in other words", "service \"cron\" {\n  upstream \"api\" {\n    local_port = 9191\n    local_address = \"::ffff:127.0.0.1\"\n  }\n}\n",
			`3: upstreams[0].local_port: 9191 is already used by upstream api of service web, in m.hcl: choose a different one for upstream api of service cron`,
		},
		{
			"another instance of the caller, to another service", "service \"web\" {\n  id = \"web-2\"\n  upstream \"db\" { local_port = 9191 }\n}\n",
			`3: upstreams[0].local_port: 9191 is already used by upstream api of service web, in m.hcl: choose a different one for upstream db of service web`,
		},
		{
			"a socket", "service \"cron\" {\n  upstream \"db\" { local_socket = \"/run/web/db.sock\" }\n}\n",
			`2: upstreams[0].local_socket: /run/web/db.sock is already used by upstream db of service web, in m.hcl: choose a different one for upstream db of service cron`,
		},
		{
			"an application where an upstream listens", "service \"cron\" {\n  port = 9191\n}\n",
			`2: port: 9191 is already used by upstream api of service web, in m.hcl: choose a different one for the application of service cron`,
		},
		{
			"an upstream where an application listens", "service \"cron\" {\n  upstream \"api\" { local_port = 9002 }\n}\n",
			`2: upstreams[0].local_port: 9002 is already used by the application of service web, in m.hcl: choose a different one for upstream api of service cron`,
		},
		{
			"the mesh port", "service \"cron\" {\n  upstream \"api\" { local_port = 7443 }\n}\n",
			`2: upstreams[0].local_port: 7443 is already used by the mesh port: choose a different one for upstream api of service cron`,
		},
		{
			"an instance", "service \"web\" {\n  port = 9003\n}\n",
			`1: id: service web with id "web" is also defined in m.hcl: give one of them a different id`,
		},
		{"the host's own program as an application", "service \"metrics\" {\n  port = 7443\n}\n", ""},
		{"another address", "service \"cron\" {\n  upstream \"api\" {\n    local_port = 9191\n    local_address = \"127.0.0.2\"\n  }\n}\n", ""},
		{"an instance that shares the listener", "service \"web\" {\n  id = \"web-2\"\n  upstream \"api\" { local_port = 9191 }\n}\n", ""},
		{"one application, two names", "service \"shop\" {\n  port = 9002\n}\n", ""},
		{"a destination elsewhere", "service \"out\" {\n  port = 9191\n  external = \"db.example.com\"\n}\n", ""},
	}
	for _, row := range rows {
		for _, name := range []string{"a.hcl", "z.hcl"} {
			t.Run(row.name+" in "+name, func(t *testing.T) {
				t.Parallel()
				f := newFolder(t)
				open := func() *registry.Registry {
					r := registry.New(registry.Config{
						Log: slog.New(slog.DiscardHandler), Folder: f.path, Dir: f.state,
						HostClaims: []catalog.Claim{catalog.HostClaim(":7443", "the mesh port")},
					})
					if err := r.Load(); err != nil {
						t.Fatal(err)
					}
					return r
				}
				f.write("m.hcl", caller)
				r := open()
				f.write(name, row.file)
				var want []string
				if row.problem != "" {
					want = []string{name + ":" + row.problem}
				}
				now := time.Now()
				r.Scan(now)
				for _, when := range []string{"at once", "after a restart", "after a restart and with the file renamed"} {
					s := show(r)
					if diff := cmp.Diff(want, s.problems); diff != "" {
						t.Errorf("%s: %s", when, diff)
					}
					if both := len(s.running) == 2; !slices.Contains(s.running, "default/web/web") || both != (row.problem == "") {
						t.Errorf("%s: %q run", when, s.running)
					}
					if when == "after a restart" {
						// The file that has it gets another name while nobody looks.
						if err := os.Rename(filepath.Join(f.path, "m.hcl"), filepath.Join(f.path, "n.hcl")); err != nil {
							t.Fatal(err)
						}
						for i := range want {
							want[i] = strings.Replace(want[i], "in m.hcl", "in n.hcl", 1)
						}
					}
					r = open()
				}
			})
		}
	}
}

// TestWhatRanTogetherStays: an earlier version let two services have one port. Both run
// on after an upgrade; a third one does not get the port.
func TestWhatRanTogetherStays(t *testing.T) {
	t.Parallel()
	f := newFolder(t)
	cron := "service \"cron\" {\n  upstream \"api\" { local_port = 9191 }\n}\n"
	f.write("a.hcl", cron)
	f.write("m.hcl", caller)
	kept, err := json.Marshal(map[string][]byte{"a.hcl": []byte(cron), "m.hcl": []byte(caller)})
	if err != nil {
		t.Fatal(err)
	}
	if err := f.state.Write("services.json", kept); err != nil {
		t.Fatal(err)
	}
	r := f.open(0)
	both := runs("default/cron/cron", "default/web/web")
	if s := show(r); !both(s) {
		t.Fatalf("after the upgrade: %+v", s)
	}
	f.write("b.hcl", "service \"b\" {\n  upstream \"api\" { local_port = 9191 }\n}\n")
	f.write("a.hcl", cron+"service \"more\" {\n}\n")
	r.Scan(time.Now())
	s := show(r)
	if diff := cmp.Diff([]string{"default/cron/cron", "default/more/more", "default/web/web"}, s.running); diff != "" || len(s.problems) != 1 {
		t.Errorf("%s, problems %q", diff, s.problems)
	}
}

// An earlier version accepted empty limits. A file that it ran stays in effect, and a new one is rejected.
func TestEmptyLimitsSurviveAnUpgrade(t *testing.T) {
	t.Parallel()

	const existing = "{name: db, port: 5432, tls: null, egress_ports: []}"

	f := newFolder(t)
	f.write("db.yaml", existing)
	f.write("new.yaml", "{name: new, port: 8080, tls: null}")

	saved, err := json.Marshal(map[string][]byte{"db.yaml": []byte(existing)})
	if err != nil {
		t.Fatal(err)
	}
	if err := f.state.Write("services.json", saved); err != nil {
		t.Fatal(err)
	}

	for restart := range 2 {
		r := f.open(0)
		r.Scan(time.Now())

		if s := show(r); !cmp.Equal(s.running, []string{"default/db/db"}) || len(s.problems) != 1 { // only new.yaml is rejected
			t.Errorf("start %d: %+v", restart, s)
		}
	}
}

// TestRemovalSettles: an editor that removes a file and writes it anew takes nothing
// down, nor does half a file that happens to be valid.
func TestRemovalSettles(t *testing.T) {
	t.Parallel()
	const whole = "name: web\nport: 9002\nupstreams:\n- service: api\n  local_port: 9191\n- service: db\n  local_port: 9192\n"
	for _, row := range []struct{ name, part string }{
		{"removed", ""}, {"half", "name: web\nport: 9002\nupstreams:\n- service: api\n  local_port: 9191\n"}, {"less", "name: web\n"},
	} {
		t.Run(row.name, func(t *testing.T) {
			t.Parallel()
			f := newFolder(t)
			f.write("web.yaml", whole)
			r := f.open(0)
			before := definitions(r)
			cut := func() {
				f.remove("web.yaml")
				if row.part != "" {
					f.write("web.yaml", row.part)
				}
			}
			now := time.Now()
			at := func(after time.Duration, stays bool) {
				t.Helper()
				r.Scan(now.Add(after))
				if cmp.Equal(before, definitions(r)) != stays {
					t.Errorf("after %s: %+v", after, definitions(r))
				}
			}
			cut()
			at(0, true)
			at(999*time.Millisecond, true)
			f.write("web.yaml", whole)
			at(time.Second, true)
			cut()
			at(2*time.Second, true)
			at(2999*time.Millisecond, true)
			at(3*time.Second, false)
		})
	}
}

// TestFolderBehindALink: deployments swap the link, of the folder or above it, and go on
// writing in the new folder.
func TestFolderBehindALink(t *testing.T) {
	t.Parallel()
	for _, row := range []struct{ name, link, to, folder string }{
		{"the folder", "services.d", "/services.d", "services.d"}, {"above it", "current", "", "current/services.d"},
	} {
		t.Run(row.name, func(t *testing.T) {
			t.Parallel()
			f, dir := newFolder(t), t.TempDir()
			release := func(name, file, content string) {
				if err := os.MkdirAll(filepath.Join(dir, name, "services.d"), 0o750); err != nil {
					t.Fatal(err)
				}
				f.path = filepath.Join(dir, name, "services.d")
				f.write(file, content)
				if err := os.Symlink(name+row.to, filepath.Join(dir, "next")); err != nil {
					t.Fatal(err)
				}
				if err := os.Rename(filepath.Join(dir, "next"), filepath.Join(dir, row.link)); err != nil {
					t.Fatal(err)
				}
			}
			release("1", "web.hcl", web)
			f.path = filepath.Join(dir, row.folder)
			r := f.open(time.Hour)
			f.run(r)
			f.write("redis.hcl", redis) // found by the first reading, or told: then all is watched
			until(t, r, runs("default/redis/redis", "default/web/web"))
			release("2", "web.hcl", web)
			until(t, r, runs("default/web/web"))
			f.write("redis.hcl", redis)
			until(t, r, runs("default/redis/redis", "default/web/web"))
			release("3", "redis.hcl", redis)
			until(t, r, runs("default/redis/redis"))
		})
	}
}
