//go:build integration

package e2e_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/meshd/meshd/server/attest/attesttest"
	"github.com/meshd/meshd/tests/testutil/check"
)

// calls waits until a URL answers with a text.
func (h *host) calls(url, want string) {
	h.T.Helper()
	check.Within(h.T, check.Timeout, url+" answers "+want, func() string {
		if status, headers, body := h.curl(url); body != want {
			return fmt.Sprint(status, " ", headers["mesh-error"], " ", body)
		}
		return ""
	})
}

// apiVM is a VM that runs api, and calls services at the ports from 9100 on.
func (c *cluster) apiVM(upstreams ...string) *member {
	c.t.Helper()
	vm, definition := c.join("vm", "api"), "service \"api\" {\n port = 9000\n protocol = \"http\"\n"
	for i, name := range upstreams {
		definition += fmt.Sprintf(" upstream %q { local_port = %d }\n", name, 9100+i)
	}
	vm.serveInside("127.0.0.1:9000", says("api"))
	vm.define("api.hcl", definition+"}\n")
	c.awaitListed("instances", "passing", true)
	return vm
}

func TestKubernetesStandIn(t *testing.T) {
	t.Parallel()
	followKubernetesGuide(t, newKubernetesStandIn)
}

func TestRealKubernetes(t *testing.T) {
	t.Parallel()

	if os.Getenv("KUBERNETES") == "" {
		t.Fatal("KUBERNETES must name the directory of kube-apiserver: run make interop-kubernetes")
	}

	followKubernetesGuide(t, newRealKubernetes)
}

// followKubernetesGuide has a VM and a pod call each other, and the VM call a service without
// sidecars through the bridge. No kubelet runs: a pod is a network namespace.
func followKubernetesGuide(t *testing.T, start func(*cluster) controlPlane) {
	t.Helper()

	c := newCluster(t)
	k := start(c)
	to := k.reach(c.server, "servers")
	c.configure(fmt.Sprintf(`kubernetes = [{ name = "prod", address = %q, token_file = %q, ca_file = %q }]`, to.Address, to.TokenFile, to.CAFile))
	c.applyGuide("Kubernetes")
	vm := c.apiVM("shop/web", "shop/stock")
	const api, web, stock = "http://127.0.0.1:9191/", "http://127.0.0.1:9100/", "http://127.0.0.1:9101/"

	// The sidecar.
	pod, d := c.net.host(t, "pod"), readDeployment(t, "web.yaml")
	uid, token := k.create(d, "web-0")
	mesh := d.Spec.Template.Spec.InitContainers[0]
	ready := fmt.Sprintf("http://%s:%d%s", pod.Address, mesh.ReadinessProbe.HTTPGet.Port, mesh.ReadinessProbe.HTTPGet.Path)
	sidecar := c.startSidecar(pod, mesh.Args, "", project(pod, d, token))
	pod.passes(mesh.StartupProbe.Exec.Command)
	pod.passes(mesh.LivenessProbe.Exec.Command)
	if status, _, _ := pod.curl(api); status != "403" {
		t.Errorf("the application's first call, without an intention: %s", status)
	}
	vm.answers("503", ready)
	pod.serveInside("127.0.0.1:8080", says("web"))
	vm.answers("200", ready)
	vm.answers("403", web)
	c.meshctl(0, "intention", "allow", "shop/web", "api")
	c.meshctl(0, "intention", "allow", "api", "shop/web")
	pod.calls(api, "api")
	vm.calls(web, "web")

	// The bridge.
	backend, bridge, b := c.net.host(t, "stock"), c.net.host(t, "bridge"), readDeployment(t, "bridge.yaml")
	backend.serveInside(backend.Address+":8080", says("stock"))
	k.stock(backend.Address, true)
	to = k.reach(bridge, "bridge")
	const account = "/var/run/secrets/kubernetes.io/serviceaccount/"
	config := strings.NewReplacer("https://kubernetes.default.svc", to.Address, account+"token", to.TokenFile, account+"ca.crt", to.CAFile).Replace(b.Data["agent.hcl"])
	_, token = k.create(b, "bridge-0")
	startBridge := func() *process {
		return c.startSidecar(bridge, b.Spec.Template.Spec.Containers[0].Args, config, project(bridge, b, token))
	}
	bridging := startBridge()
	vm.answers("403", stock)
	c.meshctl(0, "intention", "allow", "api", "shop/stock")
	vm.calls(stock, "stock")
	k.stock(backend.Address, false)
	vm.answers("503", stock)
	k.stock(backend.Address, true)
	vm.calls(stock, "stock")

	k.away(func() {
		sidecar.Stop(t, check.Timeout)
		sidecar = c.startSidecar(pod, mesh.Args, "", project(pod, d, readFile(t, pod.Path("volume", "token"))))
		bridging.Stop(t, check.Timeout)
		bridging = startBridge()
		check.Within(t, check.Timeout, "the bridge says that the API is away, and has registered", func() string {
			status := bridge.Run("curl", "-sS", "--unix-socket", bridge.Path("agent.sock"), "http://agent/v1/agent/status").Stdout
			if !strings.Contains(status, `"name":"kubernetes","instances":1,"error":"GET /api`) || !strings.Contains(status, `"current":true`) {
				return status + "."
			}
			return ""
		})
		vm.calls(stock, "stock")
		vm.calls(web, "web")
	})

	// The end of the pod, whose sidecar is killed.
	k.terminate("web-0")
	vm.answers("503", web)
	pod.calls(api, "api")
	c.awaitListed("nodes", "pod-"+uid, true)
	sidecar.Kill(syscall.SIGKILL)
	k.remove("web-0")
	c.awaitListed("nodes", "pod-"+uid, false)
	if left := c.meshctl(0, "get", "instances", "-A").Stdout; strings.Contains(left, "web-0") || !strings.Contains(left, "stock-0") {
		t.Errorf("the instances at the end:\n%s", left)
	}
}

// TestECS: the life of two tasks, with the task definition and the rule of the guide. ECS and
// STS are stand-ins on loopback, and a task is a network namespace.
func TestECS(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.server.serveInside("127.0.0.1:8443", http.HandlerFunc(attesttest.STS))
	c.configure(`ecs = [{ region = "eu-west-1", sts_address = "http://127.0.0.1:8443", forget_after = "1s" }]`)
	c.applyGuide("Amazon ECS")
	vm := c.apiVM("web")
	const api, web = "http://127.0.0.1:9191/", "http://127.0.0.1:9100/"
	var definition struct {
		Family, NetworkMode  string
		ContainerDefinitions [3]struct {
			Command      []string
			DockerLabels map[string]string
			HealthCheck  struct{ Command []string }
		}
	}
	if err := json.Unmarshal([]byte(readFile(t, "../../docs/guide/ecs/task.json")), &definition); err != nil {
		t.Fatal(err)
	}
	mesh := definition.ContainerDefinitions[0]
	run := func(name string) (*host, *attesttest.Task, *process) {
		h := c.net.host(t, name)
		ecs := &attesttest.Task{ID: strings.Repeat(name, 32), Family: definition.Family, Role: "web-task", NetworkMode: definition.NetworkMode, Labels: mesh.DockerLabels}
		h.serveInside("127.0.0.1:8170", ecs)
		for variable, value := range ecs.Environment("http://127.0.0.1:8170") {
			h.Env = append(h.Env, variable+"="+value)
		}
		sidecar := c.startSidecar(h, mesh.Command, "")
		h.passes(mesh.HealthCheck.Command[1:])
		return h, ecs, sidecar
	}

	// A task that is killed leaves no node.
	_, killed, sidecar := run("b")
	c.awaitListed("nodes", "task-"+killed.ID, true)
	sidecar.Kill(syscall.SIGKILL)

	task, ecs, sidecar := run("a")
	if status, _, _ := task.curl(api); status != "403" {
		t.Errorf("the application's first call, without an intention: %s", status)
	}
	task.serveInside("127.0.0.1:8080", says("web"))
	delay := task.Start("delay", "meshd", append(definition.ContainerDefinitions[2].Command, "--by=1s")...)
	vm.answers("403", web)
	c.meshctl(0, "intention", "allow", "web", "api")
	c.meshctl(0, "intention", "allow", "api", "web")
	task.calls(api, "api")
	vm.answers("503", web) // ECS doesn't have the container yet
	ecs.Set(func() { ecs.Health = map[string]string{"app": "HEALTHY"} })
	vm.calls(web, "web")

	ecs.Set(func() { ecs.Stopping = true })
	vm.answers("503", web)
	delay.Stop(t, check.Timeout)
	task.calls(api, "api")
	sidecar.Stop(t, check.Timeout)
	if left := c.meshctl(0, "get", "instances").Stdout; strings.Contains(left, ecs.ID) {
		t.Errorf("the task has not left:\n%s", left)
	}
	c.awaitListed("nodes", "task-", false)
}
