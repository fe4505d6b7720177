//go:build integration

package ansible_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/repo/docs"
	"github.com/meshd/meshd/tests/testutil/check"
)

// app starts an application on a host that answers with the host's name.
func (f *fleet) app(name string, port int) {
	f.t.Helper()
	f.hosts[name].Must(fmt.Sprintf(`echo %s >/srv/index.html &&
systemd-run --quiet --unit=app python3 -m http.server --bind 127.0.0.1 --directory /srv %d`, name, port))
}

// TestFleet makes a mesh of bare machines, adds one, and upgrades all, with the playbook
// and the commands of the page.
func TestFleet(t *testing.T) {
	first, second := build(t, "v1.0.0"), build(t, "v1.1.0")
	f := newFleet(t, distribution, first, buildCollection(t, "v1.0.0"))
	f.boot("srv-1", "srv-2", "srv-3", "vm-1", "vm-2", "vm-3", "vm-4", "vm-5")
	for name, port := range map[string]int{"vm-3": 8080, "vm-4": 8080, "vm-1": 8081, "vm-2": 8081, "vm-5": 8081} {
		f.app(name, port)
	}
	steps := f.readPage()

	// Install the collection, and predict what becomes of bare machines.
	f.must(steps[0].Command)
	got, _ := f.play("--check --inventory inventory.yml --limit srv-1,vm-3 site.yml")
	if got["srv-1"].changed == 0 || got["vm-3"].changed == 0 {
		t.Errorf("--check predicts no change of bare machines: %v", got)
	}
	for _, name := range []string{"srv-1", "vm-3"} {
		f.hosts[name].Must("test ! -e /usr/bin/meshd && test ! -e /etc/meshd && test ! -e /var/cache/meshd.deb")
	}

	f.must(steps[1].Command)
	check.Within(t, check.Timeout, "web reaches api", func() string {
		out, err := f.hosts["vm-3"].Try("curl --silent --fail --max-time 2 http://127.0.0.1:9191/")
		if err != nil || out != "vm-1" && out != "vm-2" {
			return fmt.Sprintf("%v: %s", err, out)
		}
		return ""
	})
	for name, d := range f.hosts {
		if out, err := d.Try("ls /etc/meshd/join.token"); err == nil {
			t.Errorf("%s keeps its join token: %s", name, out)
		}
	}

	t.Run("modules", f.testModules)
	f.testController(steps[2])
	f.must("ln -s '" + second + "' . && sed -i s/meshd_1.0.0/meshd_1.1.0/ inventory.yml")
	t.Run("upgrade", f.testUpgrade)
	t.Run("restart", f.testRestart)

	// A host that is added, by another Ansible: nothing else changes.
	f.ansible = current(t)
	f.write("new.yml", "api: {hosts: {vm-5: {ansible_host: "+f.hosts["vm-5"].Address+", mesh_node_forget_after: 30m}}}\n")
	got, out := f.play("--inventory inventory.yml --inventory new.yml site.yml")
	if names := changed(got); !strings.HasPrefix(names, "vm-5=") || strings.Contains(names, " ") {
		t.Errorf("a new host changes %s:\n%s", names, out)
	}
	if node := f.hosts["srv-1"].Must("meshctl get node vm-5 -o json"); !strings.Contains(node, `"forget_after"`) {
		t.Errorf("mesh_node_forget_after did not make the node ephemeral: %s", node)
	}
	// Unlike an implicit service, a node that its join created can be deleted while it has instances.
	if out := f.must("ansible --inventory inventory.yml srv-1 --check -m meshd.mesh.mesh_node -a 'name=vm-5 state=absent'"); !strings.Contains(out, "CHANGED") {
		t.Errorf("the node would not be deleted: %s", out)
	}
}

// testModules runs the playbook that uses each module.
func (f *fleet) testModules(t *testing.T) {
	f.write("admin.token", f.hosts["srv-1"].Must("cat /var/lib/meshd/server/admin.token"))
	f.write("roots.pem", f.hosts["srv-1"].Must("meshctl ca roots"))
	playbook, err := os.ReadFile("testdata/modules.yml")
	if err != nil {
		t.Fatal(err)
	}
	f.write("modules.yml", string(playbook))
	f.play("--inventory inventory.yml modules.yml")
}

// testController runs what the page says of the controller's own play, and of the inventory,
// which the last command of the page shows.
func (f *fleet) testController(show docs.Step) {
	t := f.t
	t.Helper()
	f.must("cp roots.pem mesh-roots.pem && cp admin.token mesh.token")
	if got, _ := f.play("intentions.yml"); got["localhost"].changed != 1 {
		t.Errorf("the play of the page changed %v", got)
	}
	if out := f.must(show.Command); !docs.Matches(show.Output, out) {
		t.Errorf("%s printed:\n%s\nthe page says:\n%s", show.Command, out, show.Output)
	}
	cached := strings.Replace(show.Command, "prod", "cached", 1)
	f.must("sed '$a cache: true\\ncache_plugin: jsonfile\\ncache_connection: cache' prod.mesh.yml >cached.mesh.yml")
	f.must(cached)
	f.write("mesh.token", "0123456789-abcdefghijklmnopqrstuvwxyz")
	if out := f.must(cached); !docs.Matches(show.Output, out) {
		t.Errorf("the cache does not have the inventory:\n%s", out)
	}
	if out, err := f.try(show.Command); err == nil || !strings.Contains(out, "the token is unknown or expired") {
		t.Errorf("a token that is unknown gives an inventory: %v\n%s", err, out)
	}
}

// testUpgrade upgrades the whole fleet while services and operators use it.
func (f *fleet) testUpgrade(t *testing.T) {
	predicted, out := f.play("--check --diff --inventory inventory.yml --limit srv-1,vm-3 site.yml")
	if predicted["srv-1"].changed == 0 || predicted["vm-3"].changed == 0 {
		t.Errorf("--check does not tell of the upgrade:\n%s", out)
	}
	leader := f.leader()
	stop := f.load(t)
	f.play("--inventory inventory.yml site.yml")
	stop()

	var last client.Member
	members := f.members()
	for _, m := range members {
		if m.Version != "v1.1.0" {
			t.Errorf("%s runs %s", m.Name, m.Version)
		}
		if m.Started.After(last.Started) {
			last = m
		}
	}
	if last.Name != leader {
		t.Errorf("%s was restarted last, and %s led: %v", last.Name, leader, members)
	}
	for _, name := range []string{"vm-3", "vm-2"} {
		if status := f.hosts[name].Must("meshctl proxy status --local"); !strings.Contains(status, "v1.1.0") {
			t.Errorf("%s runs an old proxy:\n%s", name, status)
		}
	}
}

// testRestart: a cluster that can't lose another server is left alone.
func (f *fleet) testRestart(t *testing.T) {
	f.hosts["srv-3"].Must("systemctl stop meshd-server")
	out, err := f.hosts["srv-1"].Try("meshctl operator restart; echo exit $?")
	if err != nil || !strings.Contains(out, "voter srv-3 is not responding") || !strings.HasSuffix(out, "exit 3") {
		t.Errorf("without srv-3, srv-1 was restarted: %v\n%s", err, out)
	}
	if out := f.hosts["srv-3"].Must("meshctl operator restart --wait"); !strings.Contains(out, "srv-3 is back, and all servers are healthy") {
		t.Errorf("srv-3 was not started again: %s", out)
	}
	leader := f.leader()
	if out := f.hosts[leader].Must("meshctl operator restart --wait"); !strings.Contains(out, "leadership is being transferred") || f.leader() == leader {
		t.Errorf("%s did not hand over: %s", leader, out)
	}
}

func (f *fleet) members() []client.Member {
	f.t.Helper()
	found, err := f.api().Members(f.t.Context())
	if err != nil {
		f.t.Fatal(err)
	}
	return found.Members
}

func (f *fleet) leader() string {
	f.t.Helper()
	for _, m := range f.members() {
		if m.Leader {
			return m.Name
		}
	}
	f.t.Fatal("no server leads")
	return ""
}

// api uses the servers over the network, as programs do.
func (f *fleet) api() *client.Client {
	f.t.Helper()
	read := func(name string) []byte {
		data, err := os.ReadFile(filepath.Join(f.dir, name))
		if err != nil {
			f.t.Fatal(err)
		}
		return data
	}
	roots, err := ca.ParseRootsPEM(read("roots.pem"))
	if err != nil {
		f.t.Fatal(err)
	}
	api, err := client.New(client.Config{
		Address: f.hosts["srv-1"].Address + "," + f.hosts["srv-2"].Address + "," + f.hosts["srv-3"].Address,
		Token:   ca.NewSecret([]byte(strings.TrimSpace(string(read("admin.token"))))), Roots: roots,
	})
	if err != nil {
		f.t.Fatal(err)
	}
	return api
}

// load sends requests from web to api, and writes to the servers, until the returned
// function is called. None may fail.
func (f *fleet) load(t *testing.T) func() {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	var work sync.WaitGroup
	var requests, writes int
	var slowest time.Duration
	// Both loops are paced, to leave the CPU to the upgrade.
	nextRequest := time.Tick(40 * time.Millisecond)
	nextWrite := time.Tick(100 * time.Millisecond)
	work.Go(func() {
		web := &http.Client{Timeout: check.Timeout, Transport: &http.Transport{
			DialContext: func(_ context.Context, _, address string) (net.Conn, error) { return f.hosts["vm-3"].Dial(address) },
		}}
		for ; ctx.Err() == nil; requests++ {
			resp, err := web.Get("http://127.0.0.1:9191/")
			if err != nil {
				t.Errorf("request %d was lost: %v", requests, err)
				continue
			}
			if resp.StatusCode != http.StatusOK {
				t.Errorf("request %d was lost: %s", requests, resp.Status)
			}
			_ = resp.Body.Close()
			<-nextRequest
		}
	})
	api := f.api()
	work.Go(func() {
		for begun := time.Now(); ctx.Err() == nil; writes++ {
			label := fmt.Sprintf(`{"name":"written","labels":{"n":"%d"}}`, writes)
			_, err := api.Put(context.WithoutCancel(ctx), client.Ref{Kind: client.KindNode, Parts: []string{"written"}}, []byte(label), client.AnyRevision)
			if code := client.CodeOf(err); code == client.CodeUnknown || code == client.CodeUnavailable {
				continue // a server that ends can't say more. The write is repeated, and what counts is how long that takes
			}
			if err != nil {
				t.Errorf("write %d was refused: %v", writes, err)
			}
			slowest = max(slowest, time.Since(begun))
			<-nextWrite
			begun = time.Now()
		}
	})
	return func() {
		cancel()
		work.Wait()
		t.Logf("%d requests and %d writes; the slowest write took %s", requests, writes, slowest)
		// An election takes seconds. A lost quorum would last until the playbook gives up.
		if requests < 100 || writes < 100 || slowest > 30*time.Second {
			t.Error("the fleet didn't keep serving during the upgrade")
		}
	}
}
