//go:build integration

package e2e_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// sees waits until an operator who looks at the whole mesh is told what is wrong, while
// the mesh is used.
func (s *spine) sees(what string) {
	s.t.Helper()
	check.Within(s.t, check.Timeout, "check --all tells: "+what, func() string {
		_, _, _ = s.web.curl("--max-time", "3", "http://127.0.0.1:9191/hello")
		r := s.server.Run("meshctl", "--addr", s.admin(), "check", "--all")
		if r.Code == 3 && strings.Contains(r.Stdout, what) {
			return ""
		}
		return fmt.Sprintf("exit %d\n%s%s", r.Code, r.Stdout, r.Stderr)
	})
}

// well waits until nothing is wrong any more.
func (s *spine) well() {
	s.t.Helper()
	s.web.answers("200", "http://127.0.0.1:9191/hello")
	s.meshctl(0, "check", "--all", "--wait", "--timeout", check.Timeout.String())
}

// TestMishaps breaks one thing after the other on hosts. Each is seen from anywhere, and
// no longer once it is mended.
func TestMishaps(t *testing.T) {
	t.Parallel()
	s := newSpine(t)
	s.allowed()
	s.well()

	// The proxy of a host is dead.
	s.api.proxy.Kill()
	s.sees("node vm-b: mesh-proxy is not connected to the agent")
	if r := s.meshctl(0, "services", "-o", "csv"); !strings.Contains(r.Stdout, "\napi,default:http,0,1,0") {
		t.Errorf("services, without a proxy: %s", r.Stdout)
	}
	if r := s.meshctl(3, "explain", "web", "api", "GET", "/hello"); !strings.Contains(r.Stdout, "none of 1 instances is healthy") {
		t.Errorf("explain, without a proxy: %s", r.Stdout)
	}
	s.api.startProxy()
	s.well()

	// Both hosts reach the server, and one does not reach the other.
	s.net.Cut(t, []*machines.Host{s.web.Host}, []*machines.Host{s.api.Host})
	s.sees(fmt.Sprintf("api on node vm-b is unreachable at %s:7443", s.api.Address))
	s.net.Heal(t)
	s.well()

	// A service that the host may not run, and one at a port where nobody listens.
	s.api.define("more.hcl", "service \"billing\" { port = 8080 }\nservice \"echo\" {\n  id       = \"echo-2\"\n  port     = 8071\n  protocol = \"tcp\"\n}\n")
	s.sees("node vm-b may not run billing")
	s.sees("service echo: not all instances are healthy: 1 of 2 healthy")
	if r := s.meshctl(0, "instances", "echo", "-o", "wide"); !strings.Contains(r.Stdout, "not listening on 127.0.0.1:8071 yet") {
		t.Errorf("instances: %s", r.Stdout)
	}
	if err := os.Remove(s.api.Path("services.d", "more.hcl")); err != nil {
		t.Fatal(err)
	}
	s.well()
	s.cloned()
	s.moved()
}

// cloned starts a copy of a machine, with its disk and its pinned name.
func (s *spine) cloned() {
	s.t.Helper()
	clone := s.prepare("vm-c")
	if err := os.CopyFS(clone.Path("agent"), os.DirFS(s.api.Path("agent"))); err != nil {
		s.t.Fatal(err)
	}
	err := filepath.WalkDir(clone.Path("agent"), func(path string, d os.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		return os.Chmod(path, 0o600)
	})
	if err != nil {
		s.t.Fatal(err)
	}
	for _, dir := range []string{"agent", "agent/leaves", "agent/flows"} {
		if err := os.Chmod(clone.Path(dir), 0o700); err != nil {
			s.t.Fatal(err)
		}
	}
	config, err := os.ReadFile(clone.agentConfig)
	if err != nil {
		s.t.Fatal(err)
	}
	clone.Write(strings.Replace(string(config), `"vm-c"`, `"vm-b"`, 1), 0o600, "agent.hcl")
	clone.startAgent()
	s.sees(fmt.Sprintf("another host at %s was rejected for using the identity of vm-b", clone.Address))
	for range 20 {
		if status, headers, _ := s.web.curl("http://127.0.0.1:9191/hello"); status != "200" {
			s.t.Errorf("with a clone of its host, api answers %s %v", status, headers)
		}
	}
	clone.agent.Stop()
}

// moved gives a host another address, as DHCP does.
func (s *spine) moved() {
	s.t.Helper()
	s.api.agent.Stop()
	config, err := os.ReadFile(s.api.agentConfig)
	if err != nil {
		s.t.Fatal(err)
	}
	text := strings.Replace(string(config), fmt.Sprintf("advertise = %q\n", s.api.Address), "", 1)
	s.api.Write(strings.Replace(text, s.api.Address+":7490", "127.0.0.1:7490", 1), 0o600, "agent.hcl")
	s.api.startAgent()
	s.web.answers("200", "http://127.0.0.1:9191/hello")

	before, after := s.api.Address, "10.77.0.200"
	machines.IP(s.t, "-n", s.api.Namespace, "addr", "del", before+"/24", "dev", "eth0")
	machines.IP(s.t, "-n", s.api.Namespace, "addr", "add", after+"/24", "dev", "eth0")
	s.api.Address = after
	check.Within(s.t, check.Timeout, "api is where its host is", func() string {
		r := s.meshctl(0, "instances", "api", "-o", "wide")
		if strings.Contains(r.Stdout, after+":7443") {
			return ""
		}
		return r.Stdout
	})
	s.web.answers("200", "http://127.0.0.1:9191/hello")
}
