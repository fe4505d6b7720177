//go:build linux

package setup_test

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/agenttest"
	"github.com/meshd/meshd/agent/identity/join"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshd/setup"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

// standIn is a machine in a temporary root, with stand-ins for systemd, the account tools, the network and the daemons.
// tests/deploy/packages runs the commands against the real ones.
type standIn struct {
	setup.Machine

	t         *testing.T
	authority *agenttest.Authority

	mu sync.Mutex
	// facts are the accounts and unit states, such as "passwd meshd" and "running mesh-proxy.service".
	facts   map[string]bool
	daemons map[string]*http.Server
	// failAt, if positive, counts down to a tool that fails.
	failAt int
	// noAdminSocket makes the server run without opening its admin socket, as it does until it has joined a cluster.
	noAdminSocket bool
	// rejected makes the agent exit instead of joining.
	rejected bool
	busy     string // an address that is in use
	status   localapi.Status
	// clustered gives the server a second voter. removed is set once the server is removed, which fails if removalFails is set.
	clustered, removed, removalFails bool

	// nomadUser is the user in Nomad's unit.
	nomadUser string

	discovery discoveryState
}

func newStandIn(t *testing.T) *standIn {
	t.Helper()
	root := check.Must(os.MkdirTemp("", "setup")) //nolint:usetesting // socket paths must be short
	t.Cleanup(func() { check.NoError(t, os.RemoveAll(root)) })
	s := &standIn{t: t, authority: check.Must(agenttest.NewAuthority()), facts: map[string]bool{}, daemons: map[string]*http.Server{}}
	s.Machine = setup.Machine{
		Root: root, Name: "vm", Programs: root + "/opt", Exec: s.exec, Network: s, Timeout: check.Timeout, Progress: func(string) {},
		Units: map[string]string{"meshd-server.service": "server", "meshd-agent.service": "agent", "mesh-proxy.service": "proxy", "meshd-pre-shutdown.service": "drain"},
	}
	s.Units["meshd-capture.service"] = "capture"
	for _, dir := range []string{"/run/systemd/system", "/run/meshd", "/etc/systemd/system", "/var/lib", "/var/log", "/usr/local/bin"} {
		check.NoError(t, os.MkdirAll(root+dir, 0o755))
	}
	for _, program := range []string{"meshd", "mesh-proxy", "meshctl"} {
		s.write("/opt/"+program, program)
	}
	s.status = localapi.Status{Node: "vm", TrustDomain: agenttest.TrustDomain, NodeRecord: &catalog.Node{Services: []string{"web"}}, Proxies: []feed.ProxyStatus{{State: feed.Active, Applied: catalog.Position{Generation: "g", Revision: 1}}}}
	s.status.Server.Server = "192.0.2.1:7400"
	t.Cleanup(func() {
		for _, daemon := range s.daemons {
			_ = daemon.Close()
		}
	})
	return s
}

func (s *standIn) write(name, text string) {
	check.NoError(s.t, os.MkdirAll(filepath.Dir(s.Root+name), 0o755))
	check.NoError(s.t, os.WriteFile(s.Root+name, []byte(text), 0o600))
}

func (s *standIn) has(name string) bool {
	_, err := os.Stat(s.Root + name)
	return err == nil
}

// installPackage provides what the package does.
func (s *standIn) installPackage() {
	for unit := range s.Units {
		s.write("/usr/lib/systemd/system/"+unit, "packaged")
	}
	s.write("/usr/lib/sysusers.d/meshd.conf", "packaged")
	s.write(needrestartFile, s.NeedrestartOverride)
	check.NoError(s.t, os.Chmod(s.Root+needrestartFile, 0o644))
	for _, account := range []string{"passwd meshd", "group meshd", "passwd mesh-proxy", "group mesh"} {
		s.facts[account] = true
	}
	check.NoError(s.t, errors.Join(os.MkdirAll(s.Root+"/etc/meshd/services.d", 0o755), os.MkdirAll(s.Root+"/var/lib/meshd", 0o755)))
}

func (s *standIn) Free(_ context.Context, address string) error {
	if address == s.busy {
		return errors.New("address already in use")
	}
	return nil
}

func (s *standIn) Handshake(_ context.Context, address string, config *tls.Config) error {
	if strings.HasPrefix(address, "impostor") || strings.HasPrefix(address, "198.51.100.") {
		return config.VerifyConnection(tls.ConnectionState{})
	}
	return nil
}

type exitCode int

func (e exitCode) Error() string { return fmt.Sprint("exit status ", int(e)) }
func (e exitCode) ExitCode() int { return int(e) }

func (s *standIn) exec(_ context.Context, tool string, args ...string) (string, error) {
	name := args[len(args)-1]
	switch {
	case tool == "getent" && s.facts[args[0]+" "+name]:
		return fmt.Sprintf("%s:x:%d:%d:::", name, os.Getuid(), os.Getgid()), nil
	case tool == "getent":
		return "", exitCode(2)
	case tool == "journalctl":
		return "meshd: the join token has expired", nil
	case args[0] == "show" && args[1] == "--property=User":
		return "User=" + s.nomadUser, nil
	case args[0] == "show":
		pick := func(is bool, yes, no string) string { return map[bool]string{true: yes, false: no}[is] }
		return pick(s.has("/etc/systemd/system/"+name) || s.has("/usr/lib/systemd/system/"+name), "LoadState=loaded", "LoadState=not-found") +
			pick(s.facts["running "+name], "\nActiveState=active", "\nActiveState=inactive") + pick(s.facts["enabled "+name], "\nUnitFileState=enabled", ""), nil
	case args[0] == "capture":
		s.locked(func() { s.status.Capture = nil })
		return "", nil
	case args[0] == "reset-failed", args[0] == "--version", tool == "uname":
		return "", nil
	}
	if s.failAt--; s.failAt == 0 {
		return "", exitCode(1)
	}
	if tool == "systemctl" {
		tool = args[0]
	}
	fact := map[string]string{
		"useradd": "passwd", "userdel": "passwd", "groupadd": "group", "groupdel": "group", "enable": "enabled", "disable": "enabled", "restart": "running", "stop": "running",
	}[tool] + " " + name
	if daemon := s.daemons[name]; daemon != nil && strings.HasPrefix(fact, "running") {
		_ = daemon.Close()
	}
	switch tool {
	case "restart":
		s.facts[fact] = true
		s.start(name)
	case "useradd", "groupadd", "enable":
		s.facts[fact] = true
	default:
		delete(s.facts, fact)
	}
	return "", nil
}

// start creates the state of a daemon, and serves its socket.
func (s *standIn) start(unit string) {
	mux, socket := http.NewServeMux(), "/run/meshd/agent.sock"
	reply := func(pattern string, value func() any) {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, _ *http.Request) {
			s.mu.Lock()
			defer s.mu.Unlock()
			_ = json.NewEncoder(w).Encode(value())
		})
	}
	switch unit {
	case "mesh-proxy.service":
		s.write("/var/lib/mesh-proxy/plan", "")
		return
	case "meshd-server.service":
		s.write("/var/lib/meshd/server/store/log", "")
		if s.noAdminSocket {
			return
		}
		socket = "/var/lib/meshd/server/admin.sock"
		reply("GET /v1/status", func() any {
			return client.Status{Server: "vm", TrustDomain: "vm.mesh", Nodes: 1, Members: []client.Member{{Name: "vm", Address: "192.0.2.1:7401", Voter: true}, {Name: "replica", Voter: s.clustered}}}
		})
		mux.HandleFunc("DELETE /", func(w http.ResponseWriter, _ *http.Request) {
			s.mu.Lock()
			defer s.mu.Unlock()
			if s.removed = !s.removalFails; !s.removed {
				w.WriteHeader(http.StatusForbidden)
			}
			_, _ = w.Write([]byte("{}"))
		})
	default:
		dir := check.Must(statedir.Open(s.Root + "/var/lib/meshd/agent"))
		if s.rejected {
			delete(s.facts, "running "+unit)
			return
		}
		leaf := check.Must(s.authority.Leaf(spiffe.Node(agenttest.TrustDomain, "vm"), time.Hour))
		check.NoError(s.t, (&join.Identity{TrustDomain: agenttest.TrustDomain, Node: "vm", Bundle: check.Must(s.authority.Bundle()), Leaf: leaf}).Save(dir))
		check.NoError(s.t, os.RemoveAll(s.Root+"/etc/meshd/join.token"))
		reply("/v1/agent/status", s.currentStatus)
		s.serveDiscovery(reply)
		reply("/v1/agent/leave", func() any { return localapi.Left{} })
	}
	listener := check.Must(net.Listen("unix", s.Root+socket))
	daemon := &http.Server{Handler: mux}
	s.daemons[unit] = daemon
	s.t.Cleanup(func() { _ = listener.Close() })
	go daemon.Serve(listener) //nolint:errcheck // it ends with Close
}

// token returns a reader for a join token of the stand-in's mesh, after edit has changed it.
func (s *standIn) token(edit func(*ca.JoinToken)) func(bool) (ca.Secret, error) {
	token := ca.JoinToken{Servers: []string{"192.0.2.1:7400"}, Roots: check.Must(s.authority.Bundle()).Hash(agenttest.TrustDomain), Secret: ca.NewSecret(make([]byte, 32))}
	if edit != nil {
		edit(&token)
	}
	return secret(check.Must(token.Encode()))
}

func secret(text string) func(bool) (ca.Secret, error) {
	return func(bool) (ca.Secret, error) { return ca.NewSecret([]byte(text)), nil }
}

// snapshot describes everything that a command could change.
func (s *standIn) snapshot() map[string]bool {
	all := maps.Clone(s.facts)
	check.NoError(s.t, filepath.WalkDir(s.Root, func(path string, e fs.DirEntry, err error) error {
		if err == nil {
			data, _ := os.ReadFile(path) // directories and sockets have no content
			all[fmt.Sprintf("%s %s %.4x", strings.TrimPrefix(path, s.Root), check.Must(e.Info()).Mode(), sha256.Sum256(data))] = true
		}
		return err
	}))
	return all
}

func (s *standIn) same(when string, want map[string]bool) {
	s.t.Helper()
	if diff := cmp.Diff(want, s.snapshot()); diff != "" {
		s.t.Errorf("%s, the machine differs (-want +got):\n%s", when, diff)
	}
}

// apply applies a plan that must succeed, and requires that the preview predicted its changes.
func (s *standIn) apply(p *setup.Plan, err error) setup.Result {
	s.t.Helper()
	check.NoError(s.t, err)
	preview := p.Preview()
	result, err := p.Apply(s.t.Context())
	check.NoError(s.t, err)
	if diff := cmp.Diff(preview.Changes, result.Changes); diff != "" {
		s.t.Errorf("the dry run differs from the real run:\n%s", diff)
	}
	return result
}

func wantError(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("got error %v, want one that contains %q", err, text)
	}
}
