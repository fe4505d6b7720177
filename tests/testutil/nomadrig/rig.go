// Package nomadrig runs a meshd server, a real Nomad server, and Nomad clients with Docker that
// are prepared for Connect jobs. Each host has its own network namespace. It needs root.
package nomadrig

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

const (
	// Bin has the mesh's programs, nomad, and the application of tests/e2e/hybrid/app.
	Bin = "/run/bin"
	// shimDir has the shim, which only Nomad runs.
	shimDir = "/run/shim"

	enableACLs = "acl { enabled = true }\n"
)

// Setup isolates the test process and builds the programs. Call it first in TestMain.
func Setup() error {
	if err := machines.IsolateProcesses(); err != nil {
		return err
	}
	// The containers have no libc.
	return errors.Join(os.Setenv("CGO_ENABLED", "0"), InstallNomad(Bin), programs.Install(shimDir, programs.ConsulShim),
		programs.Install(shimDir+"/cni", "cmd/consul-cni"),
		programs.Install(Bin, programs.Meshd, programs.MeshProxy, programs.Meshctl, "tests/e2e/hybrid/app"))
}

// InstallNomad links Nomad into dir. It also hides the machine's CNI state, so the caller must be isolated.
func InstallNomad(dir string) error {
	nomad, err := Program("nomad")
	if err != nil {
		return err
	}
	return errors.Join(os.MkdirAll(dir, 0o755), os.Symlink(nomad, filepath.Join(dir, "nomad")),
		os.MkdirAll("/var/lib/cni", 0o755), syscall.Mount("tmpfs", "/var/lib/cni", "tmpfs", 0, ""))
}

// Program returns the path of nomad, traefik or prometheus. It tries the environment variable
// of that name in uppercase, then the copy that tests/testutil/setup installs, and then the PATH.
func Program(name string) (string, error) {
	root, err := programs.Root()
	if err != nil {
		return "", err
	}
	variable, program := strings.ToUpper(name), name
	if installed, _ := filepath.Glob(filepath.Join(root, "bin", "tools", name+"-[0-9]*", "bin", name)); len(installed) > 0 {
		program = installed[len(installed)-1]
	}
	path, err := exec.LookPath(cmp.Or(os.Getenv(variable), program))
	if err != nil {
		return "", fmt.Errorf("%w: run the test with make, or set %s", err, variable)
	}
	return filepath.Abs(path)
}

// Cluster is a host with both servers, and the network for its clients.
type Cluster struct {
	// Host runs the servers. Its meshctl and nomad commands are configured for them.
	*Host
	// ConsulAPI is added to the consul_api block of the clients that are added later.
	ConsulAPI string
	// Release, if set, is the agent and proxy of the hosts that are added later. Their Nomad has no token, as after 0.7.0's setup.
	Release programs.Release

	network *machines.Network
	mesh    *meshtest.Mesh
	// acls reports whether Nomad enforces ACLs.
	acls bool
}

// Host is a machine of the cluster.
type Host struct {
	*machines.Host
	// Server, Agent and Nomad are the daemons, if the host runs them.
	Server, Agent *meshtest.Process
	Nomad         *machines.Process
	// ConsulTokenFile has the token that Nomad gets at its next start. Empty means none.
	ConsulTokenFile string
}

// Must runs a shell script that must succeed, and returns its output.
func (h *Host) Must(format string, args ...any) string {
	h.T.Helper()
	script := fmt.Sprintf(format, args...)
	r := h.Run("sh", "-ec", script)
	if r.Code != 0 {
		h.T.Fatalf("%s: exit %d\n%s%s", script, r.Code, r.Stdout, r.Stderr)
	}
	return strings.TrimSpace(r.Stdout)
}

// Output runs a shell script, and returns all of its output regardless of the exit code.
func (h *Host) Output(script string) string {
	r := h.Run("sh", "-c", script)
	return strings.TrimSpace(r.Stdout + r.Stderr)
}

// WaitFor repeats a shell script until its output contains want.
func (h *Host) WaitFor(want, script string) {
	h.T.Helper()
	check.Within(h.T, check.Timeout, fmt.Sprintf("%s prints %q", script, want), func() string {
		if got := h.Output(script); !strings.Contains(got, want) {
			return fmt.Sprintf("got %q", got)
		}
		return ""
	})
}

// New starts the servers. nomadHCL is added to the Nomad server's configuration.
func New(t *testing.T, nomadHCL string) *Cluster {
	t.Helper()
	c := &Cluster{network: machines.NewNetwork(t, Bin)}
	c.Host = c.NewHost(t, "server")
	if !strings.Contains(nomadHCL, "consul {") { // Nomad ignores a second block
		nomadHCL += "\nconsul {\n" + standalone + "}"
	}
	c.startNomad(`server {
  enabled           = true
  bootstrap_expect  = 1
  min_heartbeat_ttl = "60s"
}
` + nomadHCL)

	c.mesh = meshtest.New(t, meshtest.Config{TrustDomain: "mesh.example.com", Programs: Bin, DefaultPorts: true, AllowExits: true})
	server := c.mesh.AddServer(c.Host.Host)
	c.Server = server.Process
	c.Env = append(c.Env, "MESH_ADDR="+server.AdminAddress())
	c.Server.Launch()
	c.WaitFor("default", "meshctl get namespaces")
	c.Must("meshctl apply -f %s", c.Write(`policy "nomad-clients" {
  rules = [
    { kinds = ["service", "instance"], namespace = "*", name = "*", verbs = ["read", "write"] },
    { kinds = ["node"], name = "*", verbs = ["read"] },
  ]
}`, 0o600, "policy.hcl"))
	c.WaitFor(`"kid"`, "curl -s 127.0.0.1:4646/.well-known/jwks.json")
	c.logOnFailure(`meshctl instances; for job in $(nomad job status | awk 'NR > 1 { print $1 }'); do
		nomad job allocs -t '{{range .}}{{.Name}} {{.ClientStatus}} on {{.NodeName}}:{{range $task, $state := .TaskStates}}
  {{$task}}: {{range .Events}}{{.DisplayMessage}}; {{end}}{{end}}
{{end}}' "$job"; done`)
	return c
}

// NewWithACLs is New with Nomad's ACLs enabled. The server's host has a management token in NOMAD_TOKEN,
// and the agents of its clients get a token with the documented policy.
func NewWithACLs(t *testing.T, nomadHCL string) *Cluster {
	t.Helper()
	c := New(t, enableACLs+nomadHCL)
	c.acls = true
	c.Env = append(c.Env, "NOMAD_TOKEN="+c.Must("nomad acl bootstrap -t '{{.SecretID}}'"))
	c.Must("nomad acl policy apply mesh-agent %s", c.AgentPolicy())
	return c
}

// logOnFailure logs a script's output if the test fails, while the daemons that have started so far still run.
func (h *Host) logOnFailure(script string) {
	h.T.Cleanup(func() {
		if h.T.Failed() {
			h.T.Logf("state of %s:\n%s", h.Name, h.Output(script))
		}
	})
}

// NewHost adds a machine that runs nothing yet.
func (c *Cluster) NewHost(t *testing.T, name string) *Host {
	t.Helper()
	h := &Host{Host: c.network.Host(t, name)}
	h.Cgroups, h.Env = true, []string{"PATH=" + Bin + ":" + os.Getenv("PATH") + ":/usr/sbin:/sbin"}
	return h
}

// Join starts an agent and its proxy on h. agentHCL is added to agent.hcl.
func (c *Cluster) Join(h *Host, agentHCL string) {
	h.T.Helper()

	isRelease := c.Release != programs.Release{} // its proxy must outlive the agent's upgrade

	host := c.mesh.AddHost(h.Host, meshtest.HostConfig{
		Autodetect: true,
		AgentHCL:   "group = \"root\"\n" + agentHCL,
		ProxyHCL:   fmt.Sprintf("supervise = %t\nuser = \"root\"\nstate_dir = %q", !isRelease, h.Path("proxy")),
	})
	h.Write(c.Must("meshctl token join --node %s --services '*'", h.Name), 0o600, "join.token")

	if isRelease {
		const dir = "/run/release"
		check.NoError(h.T, c.Release.Install(dir, programs.Meshd, programs.MeshProxy))
		host.Agent.UsePrograms(dir)
		host.Proxy.UsePrograms(dir)
		host.Proxy.Launch()
	}

	h.Agent = host.Agent
	h.StartAgent()
}

// StartAgent starts the agent of a host that has joined, for example after the test has stopped it.
func (h *Host) StartAgent() {
	h.T.Helper()
	h.Agent.Launch()
	h.WaitFor("trust_domain", "curl -s --unix-socket agent.sock agent/v1/agent/status")
}

// Client adds a prepared Nomad client, whose engine has the image app:1 with /app and busybox.
// agentHCL and nomadHCL are added to the configuration files.
func (c *Cluster) Client(name, agentHCL, nomadHCL string) *Host {
	c.T.Helper()
	h := c.NewHost(c.T, name)
	h.startDocker()
	token := h.Write(c.Must("meshctl token create --policy nomad-clients"), 0o600, "consul.token")
	if c.Release == (programs.Release{}) {
		h.ConsulTokenFile = token
	}
	var nomadToken string
	if c.acls {
		nomadHCL = enableACLs + nomadHCL
		nomadToken = fmt.Sprintf("token_file = %q", h.Write(c.Must("nomad acl token create -policy mesh-agent -t '{{.SecretID}}'"), 0o600, "nomad.token"))
	}
	consulAPI := fmt.Sprintf("default_token_file = %q", token)
	if c.ConsulAPI != "" {
		consulAPI = "\n" + consulAPI + "\n" + c.ConsulAPI + "\n"
	}
	c.Join(h, fmt.Sprintf("containers {}\nnomad { %s }\nconsul_api { %s }\n%s", nomadToken, consulAPI, agentHCL))
	h.WaitFor("DebugConfig", "curl -s 127.0.0.1:8500/v1/agent/self")
	h.startNomad(fmt.Sprintf(`client {
  enabled           = true
  servers           = [%q]
  network_interface = "eth0"
  cni_path          = "%s/cni:/opt/cni/bin:/usr/lib/cni"
  cpu_total_compute = 16000
  memory_total_mb   = 16000
  options           = { "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean" }
  meta {
    "connect.sidecar_image" = "localhost/meshd-idle:1"
    "connect.gateway_image" = "localhost/meshd-idle:1"
  }
}
consul {
  auto_advertise   = false
  client_auto_join = false
}
plugin "docker" {
  config {
    infra_image = "pause:1"
    gc { image = false }
  }
}
%s`, c.Address, shimDir, nomadHCL))
	c.WaitFor("ready", fmt.Sprintf("nomad node status | grep -w %s", name))
	h.logOnFailure("meshctl check --local --agent-socket agent.sock; find nomad-data/alloc -name '*.stderr.0' -size +0 -exec tail -v -n 5 {} +")
	return h
}

func (h *Host) startNomad(settings string) {
	dir := h.Must("d=$(mktemp -d /run/n.XXXX); chmod 711 $d; ln -sfn $d nomad-data; echo $d") // short enough for sockets
	h.Write(fmt.Sprintf(`
name                 = "%[3]s"
data_dir             = "%[1]s"
disable_update_check = true
advertise {
  http = "%[2]s"
  rpc  = "%[2]s"
  serf = "%[2]s"
}
%[4]s`, dir, h.Address, h.Name, settings), 0o600, "nomad.hcl")
	h.StartNomad()
}

// StartNomad starts the host's Nomad with its existing nomad.hcl and data, for example after the test has stopped it.
func (h *Host) StartNomad() {
	h.Nomad = h.Start("nomad", "sh", "-c", `PATH=$0:$PATH CONSUL_HTTP_TOKEN_FILE=$1 exec nomad agent -config nomad.hcl`,
		h.Path("shim"), h.ConsulTokenFile)
}

func (h *Host) startDocker() {
	h.T.Helper()
	dir, err := os.MkdirTemp("", "meshd-engine-") // t.TempDir is too long for sockets
	check.NoError(h.T, err)
	h.Env = append(h.Env, "DOCKER_HOST=unix://"+dir+"/engine.sock")
	// Nomad doesn't pass its environment to the shim, and each client has its own engine.
	h.Write(fmt.Sprintf("#!/bin/sh\nDOCKER_HOST=unix://%s/engine.sock exec %s/consul \"$@\"\n", dir, shimDir), 0o755, "shim", "consul")
	h.T.Cleanup(func() {
		machines.RemoveCgroups(h.T, filepath.Base(dir))
		h.Must(`grep -o ' %[1]s/[^ ]*' /proc/mounts | sort -r | xargs -r umount -l || true; rm -rf %[1]s`, dir)
	})
	daemon := h.Start("engine", "dockerd", "--config-file", h.Write("{}", 0o600, "daemon.json"), "--data-root", dir+"/data", "--exec-root", dir+"/exec",
		"--pidfile", dir+"/pid", "-H", "unix://"+dir+"/engine.sock", "--iptables=false", "--cgroup-parent", "/"+filepath.Base(dir))
	h.T.Cleanup(func() {
		h.Output("docker ps -aq | xargs -r docker rm -f")
		daemon.Stop(h.T, check.Timeout)
	})
	h.WaitFor("CONTAINER ID", "docker ps")
	h.Must(`mkdir -p box/bin && cp "$(command -v busybox)" box/bin/ && for name in sh sleep wget httpd; do ln -s busybox box/bin/$name; done
		tar -C box -c . | docker import -c 'CMD ["/bin/sh", "-c", "trap exit TERM INT; sleep 9999 & wait"]' - pause:1
		cp %s/app box/ && tar -C box -c . | docker import -c 'ENV PATH=/:/bin' - app:1`, Bin)
}

// Submit registers a job, given as HCL, without waiting for it.
func (c *Cluster) Submit(job string) {
	c.T.Helper()
	c.Must("nomad job run -detach %s", c.Write(job, 0o600, "job.nomad.hcl"))
}

// WaitForDeployment waits until the deployment of a job's version has a status, such as "successful".
func (c *Cluster) WaitForDeployment(job string, version int, status string) {
	c.T.Helper()
	c.WaitFor(fmt.Sprintf("[%d %s]", version, status), fmt.Sprintf(`nomad job deployments -t '{{range .}}[{{.JobVersion}} {{.Status}}]{{end}}' %[1]s
		nomad job allocs -t '{{range .}}{{range .TaskStates}}{{range .Events}}{{.DisplayMessage}}; {{end}}{{end}}{{end}}' %[1]s`, job))
}
