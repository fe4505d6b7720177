package loopback_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/meshd/meshd/tests/check"
	"github.com/meshd/meshd/tests/ports"
	"github.com/meshd/meshd/tests/programs"
)

// mesh is a directory with the programs, and with the files of one server and its hosts.
type mesh struct {
	t   *testing.T
	dir string
	// restart has a function for each process, such as "server" or "vm-a-agent", that stops it with a signal and starts it again.
	restart map[string]func(syscall.Signal)
}

// startMesh starts a server and waits until it responds.
func startMesh(t *testing.T) mesh {
	t.Helper()
	m := mesh{t, t.TempDir(), map[string]func(syscall.Signal){}}
	check.NoError(t, programs.Install(m.path("bin"), programs.Meshd, programs.MeshProxy, programs.Meshctl))
	m.start("server", "meshd", "server", "--config", m.write("server.hcl", fmt.Sprintf(`
		trust_domain = "mesh.test"
		name         = "s1"
		data_dir     = %q
		admin_socket = %q
		bind         = "127.0.0.1"
		advertise    = "127.0.0.1"
		port         = %d
		peer_port    = %d
	`, m.path("server"), m.path("admin.sock"), ports.Free(t), ports.Free(t))))
	check.Within(t, check.Timeout, "the server starts", func() string {
		if out, err := m.meshctlCommand("get", "nodes").CombinedOutput(); err != nil {
			return fmt.Sprintf("%v: %s", err, out)
		}
		return ""
	})
	return m
}

// addHost starts an agent and its proxy for one service. body is the content of the service's block. It returns the
// URLs of the proxy's metrics and the agent's readiness endpoint.
func (m mesh) addHost(node, service, body string) (metricsURL, readyURL string) {
	m.t.Helper()
	dir, metrics, ready := m.path(node), ports.Address(m.t), ports.Address(m.t)
	m.write(node+"/services.d/service.hcl", fmt.Sprintf("service %q {\n%s\n}\n", service, body))
	token := m.write(node+"/join.token", m.meshctl("token", "join", "--node", node, "--services", service))
	m.start(node+"-agent", "meshd", "agent", "--config", m.write(node+"/agent.hcl", fmt.Sprintf(`
		node_name    = %q
		advertise    = "127.0.0.1"
		data_dir     = %q
		services_dir = %q
		socket       = %q
		ready_address = %q
		join { token_file = %q }
		metrics { address = "off" }
		proxy {
			socket       = %q
			mesh_address = "127.0.0.1"
			mesh_port    = %d
			metrics      = %q
		}
	`, node, dir+"/agent", dir+"/services.d", dir+"/agent.sock", ready, token, dir+"/feed.sock", ports.Free(m.t), metrics)))
	m.start(node+"-proxy", "mesh-proxy", "--feed", dir+"/feed.sock", "--state", dir+"/proxy", "--metrics", metrics)
	return "http://" + metrics + "/metrics", "http://" + ready + "/ready"
}

// meshctl runs a command that must succeed, and returns its standard output.
func (m mesh) meshctl(args ...string) string {
	m.t.Helper()
	cmd := m.meshctlCommand(args...)
	cmd.Stderr = m.t.Output()
	out, err := cmd.Output()
	if err != nil {
		m.t.Fatalf("meshctl %q: %v\n%s", args, err, out)
	}
	return string(out)
}

func (m mesh) meshctlCommand(args ...string) *exec.Cmd {
	return m.command("meshctl", append([]string{"--addr", "unix://" + m.path("admin.sock")}, args...)...)
}

// command doesn't inherit the environment, where MESH_ADDR or NOTIFY_SOCKET could name a real system.
func (m mesh) command(program string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(m.t.Context(), m.path("bin/"+program), args...)
	cmd.Env = []string{"HOME=" + m.dir}
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return cmd
}

// start runs a program until the test ends, and shows its log if the test fails.
func (m mesh) start(name, program string, args ...string) {
	m.t.Helper()
	log := check.Must(os.Create(m.path(name + ".log")))
	var cmd *exec.Cmd
	launch := func() {
		cmd = m.command(program, args...)
		cmd.Stdout, cmd.Stderr = log, log
		check.NoError(m.t, cmd.Start())
	}
	launch()
	m.restart[name] = func(signal syscall.Signal) {
		check.NoError(m.t, cmd.Process.Signal(signal))
		_ = cmd.Wait() // it reports the signal
		launch()
	}
	m.t.Cleanup(func() {
		_ = cmd.Wait() // the end of the test's context kills it
		if cmd.ProcessState.Exited() {
			m.t.Errorf("%s stopped early: %s", name, cmd.ProcessState)
		}
		if m.t.Failed() {
			m.t.Logf("log of %s:\n%s", name, check.Must(os.ReadFile(log.Name())))
		}
		check.NoError(m.t, log.Close())
	})
}

func (m mesh) path(name string) string { return filepath.Join(m.dir, name) }

// write creates a private file and returns its path.
func (m mesh) write(name, content string) string {
	m.t.Helper()
	path := m.path(name)
	check.NoError(m.t, os.MkdirAll(filepath.Dir(path), 0o700))
	check.NoError(m.t, os.WriteFile(path, []byte(content), 0o600))
	return path
}
