//go:build integration

package packages_test

import (
	"encoding/json"
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/tests/repo/docs"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// setup runs the tour on three machines with the package. It then undoes the setup, and repeats it on one machine without the package.
func setup(t *testing.T, dir string) {
	t.Helper()
	network, all, before := machines.NewNetwork(t, ""), map[string]*machines.Debian{}, map[string]string{}
	for _, name := range []string{"srv", "vm-a", "vm-b"} {
		d := machines.Boot(network.Host(t, name))
		d.Share(t, one(t, dir, "*.deb"))
		// Commands run as root, so a stand-in for sudo is enough.
		d.Must(`dpkg --install /mnt/*.deb && printf '#!/bin/sh\nexec "$@"\n' >/usr/local/sbin/sudo && chmod +x /usr/local/sbin/sudo && mkdir /tmp/tour`)
		all[name], before[name] = d, inventory(d)
	}
	srv, a, b := all["srv"], all["vm-a"], all["vm-b"]
	if out := srv.Must("meshd init --dry-run"); !strings.Contains(out, "would start meshd-server") {
		t.Errorf("the dry run prints:\n%s", out)
	}
	sameInventory(t, srv, before["srv"])

	lines := tour(t, all)
	unchanged(t, srv, "meshd init --host vm-a=web")
	unchanged(t, a, lines["vm-a"])
	unchanged(t, a, "meshd service add web --upstream api=9191")
	refused(t, srv, "meshd init --trust-domain other.example.com", "configured differently")
	refused(t, srv, "meshd init --undo", "the only server")
	refused(t, b, "meshd service add web --port 8081", "meshctl nodes allow vm-b web")

	nomadClient(t, srv, b)

	b.Must("meshd service remove api && meshd join --undo && rm /etc/meshd/consul-api.token")
	sameInventory(t, b, before["vm-b"])
	refused(t, b, lines["vm-b"], "all changes were undone") // the token is used up
	sameInventory(t, b, before["vm-b"])

	b.Share(t, one(t, dir, "meshd_*.tar.gz"))
	unpackaged(t, srv, b)

	a.Must("meshd service remove api && meshd service remove web --upstream api && meshd join --undo")
	srv.Must("meshd init --undo --force")
	sameInventory(t, a, before["vm-a"])
	sameInventory(t, srv, before["srv"])
}

// nomadClient prepares a host that has joined for Connect jobs. A stand-in plays Nomad's unit.
func nomadClient(t *testing.T, srv, d *machines.Debian) {
	t.Helper()
	const join = "meshd join --nomad </dev/null"
	refused(t, d, join, "consul-api.token is missing")
	d.Write(srv.Must("meshctl token create --policy read-only 2>/dev/null"), 0o600, "share", "consul-api.token")
	d.Must(`install -m 600 /mnt/consul-api.token /etc/meshd/ && ` + join)
	unchanged(t, d, join)
	check.Within(t, check.Timeout, "the agent serves Consul's API", func() string {
		if out, _ := d.Try("curl -sS 127.0.0.1:8500/v1/catalog/services"); !strings.Contains(out, `"api"`) {
			return out
		}
		return ""
	})
	d.Must("systemctl show --property CapabilityBoundingSet meshd-agent | grep cap_sys_admin && test -x /usr/lib/meshd/nomad/cni/consul-cni")
	if out, _ := d.Try("systemd-run --quiet --wait --pipe --collect --unit=nomad sh -c 'command -v consul; consul'"); !strings.HasPrefix(out, "/usr/lib/meshd/nomad/consul\n") {
		t.Errorf("Nomad's unit doesn't find the shim: %s", out)
	}
}

// unpackaged removes the package from d, and makes it a server and a host from the tarball.
func unpackaged(t *testing.T, srv, d *machines.Debian) {
	t.Helper()
	d.Must(`dpkg --purge meshd && userdel meshd && userdel mesh-proxy && groupdel mesh && mkdir release && tar -C release --strip-components=1 -xf /mnt/meshd_*.tar.gz`)
	before := inventory(d)
	var result struct {
		ServerCommand string `json:"server_command"`
		Hosts         []struct{ Token string }
	}
	check.NoError(t, json.Unmarshal([]byte(srv.Must("meshd init --host second=api --output json")), &result))
	d.Write(srv.Must("cat /etc/meshd/cluster.key"), 0o600, "share", "cluster.key")
	d.Write(result.Hosts[0].Token, 0o600, "share", "token")
	_, joinServer, _ := strings.Cut(result.ServerCommand, "ssh SERVER sudo ")
	const joinHost = "meshd join --node-name second --token-file /mnt/token"

	refused(t, d, "release/meshctl operator keygen /tmp/other.key && release/"+joinServer+" </tmp/other.key", "does not have this cluster key")
	d.Must("release/" + joinHost + " --dry-run")
	sameInventory(t, d, before)
	d.Must("umask 077 && release/" + joinServer + " </mnt/cluster.key && release/" + joinHost)
	if out := d.Must("meshctl members"); !strings.Contains(out, " voter") {
		t.Errorf("the second server is not a voter:\n%s", out)
	}
	hasOverride(t, d)
	unchanged(t, d, joinServer)
	unchanged(t, d, joinHost)

	srv.Must("meshctl operator raft transfer " + d.Name) // even the leader can leave
	d.Must("meshd join --undo && meshd join server --undo")
	d.Must("cd /var/lib && test -s meshd/server/archive-*/audit/audit.jsonl && rm -r meshd/server/archive-* && rmdir meshd/server meshd")
	sameInventory(t, d, before)
	if out := srv.Must("meshctl members"); strings.Contains(out, d.Name) {
		t.Errorf("the server is still a member:\n%s", out)
	}
}

// tour types the tour, and returns the line that meshd init printed for each host.
func tour(t *testing.T, all map[string]*machines.Debian) map[string]string {
	t.Helper()
	const page, promised = "docs/guide/tour.md", 8
	joinLine := regexp.MustCompile(`echo mesh1\.\S+ \| sudo meshd join --node-name (\S+)`)
	lines, typed, firstCall := map[string]string{}, 0, 0
	for _, s := range check.Must(docs.Snippets(page, string(check.Must(os.ReadFile("../../../"+page))))) {
		d := all[s.Host]
		if d == nil || s.Lang != "console" {
			t.Fatalf("%s: the tour must consist only of commands for its three machines", s.Where())
		}
		for _, step := range check.Must(docs.Transcript(s.Text)) {
			if m := joinLine.FindStringSubmatch(step.Command); m != nil {
				step.Command = lines[m[1]]
			}
			if typed++; firstCall == 0 && strings.HasPrefix(step.Command, "curl") {
				firstCall = typed
			}
			for _, m := range joinLine.FindAllStringSubmatch(typeStep(t, d, step), -1) {
				lines[m[1]] = m[0]
			}
		}
	}
	if firstCall == 0 || firstCall > promised {
		t.Errorf("the first call is command %d, want at most %d", firstCall, promised)
	}
	all["vm-a"].Must("kill $(cat /tmp/jobs)")
	return lines
}

// typeStep runs a command until it prints what the page shows. The setup commands must work the first time.
func typeStep(t *testing.T, d *machines.Debian, step docs.Step) (printed string) {
	t.Helper()
	if job, background := strings.CutSuffix(step.Command, "&"); background {
		return d.Must("cd /tmp/tour; " + job + " >/dev/null 2>&1 & echo $! >>/tmp/jobs")
	}
	check.Within(t, check.Timeout, step.Command, func() string {
		var err error
		printed, err = d.Try(fmt.Sprintf("cd /tmp/tour; export LANG=C.UTF-8; %s; test $? = %d", step.Command, step.Status))
		printed = regexp.MustCompile(`(?m)^waiting for .*\n`).ReplaceAllString(printed, "") // only on a slow machine
		if err == nil && docs.Matches(step.Output, printed) {
			return ""
		}
		problem := fmt.Sprintf("on %s: %v; it printed:\n%s\nthe page shows:\n%s", d.Name, err, printed, step.Output)
		if strings.Contains(step.Command, "sudo meshd ") {
			t.Fatalf("%s %s", step.Command, problem)
		}
		return problem
	})
	return printed
}

// inventory lists the files, accounts and units that a setup command could affect.
func inventory(d *machines.Debian) string {
	return d.Must(`{ find /etc/mesh* /etc/needrestart /etc/nomad.d /etc/systemd/system /usr/local/bin /var/lib/mesh* /var/log/mesh* /run/meshd -printf '%p %m %u\n' 2>/dev/null
cat /etc/passwd /etc/group; systemctl list-units --plain --no-legend 'mesh*'; } | sort`)
}

func sameInventory(t *testing.T, d *machines.Debian, want string) {
	t.Helper()
	if diff := cmp.Diff(strings.Split(want, "\n"), strings.Split(inventory(d), "\n")); diff != "" {
		t.Errorf("%s has changed (-before +after):\n%s", d.Name, diff)
	}
}

func unchanged(t *testing.T, d *machines.Debian, command string) {
	t.Helper()
	if out := d.Must(command + " --output json"); !strings.Contains(out, `"changed":false`) {
		t.Errorf("on %s, running %s again prints %s", d.Name, command, out)
	}
}

func refused(t *testing.T, d *machines.Debian, command, want string) {
	t.Helper()
	if out, err := d.Try(command); err == nil || !strings.Contains(out, want) {
		t.Errorf("on %s, %s: %v, want an error that contains %q:\n%s", d.Name, command, err, want, out)
	}
}
