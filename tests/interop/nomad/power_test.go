//go:build integration

package nomad_test

import (
	"context"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/nomadrig"
)

// publishedJob is a plain Consul service on port 7080 of its client.
const publishedJob = `job "plain" {
  update { min_healthy_time = "1s" }
  group "main" {
    network {
      mode = "bridge"
      port "http" {
        static = 7080
        to     = 8080
      }
    }
    service {
      name = "plain"
      port = "http"
    }
    task "early-plain" {
      driver = "docker"
      config {
        image = "app:1"
        args  = ["app", "serve", "-name", "plain", "-address", "0.0.0.0"]
      }
    }
  }
}`

// openAndClosedPorts publishes two ports. With transparent_proxy, only the one with "to" is open.
const openAndClosedPorts = `port "open" {
  static = 7082
  to     = 8082
}
port "closed" { static = 8081 }`

// watchClosedPort fails the test if address accepts a connection from the servers' host before the test ends.
func watchClosedPort(t *testing.T, c *nomadrig.Cluster, address string) {
	t.Helper()

	probe := func(ctx context.Context) {
		dialer := net.Dialer{Timeout: 200 * time.Millisecond}
		for tick := time.Tick(20 * time.Millisecond); ctx.Err() == nil; <-tick {
			conn, err := dialer.DialContext(ctx, "tcp", address)
			if err == nil {
				_ = conn.Close()
				t.Errorf("the closed port %s accepted a connection", address)
				return
			}
		}
	}

	var watcher sync.WaitGroup
	watcher.Go(func() { c.Inside(func() { probe(t.Context()) }) })
	t.Cleanup(watcher.Wait)
}

// startPublishedJobs runs a plain service, and a transparent_proxy service that may call itself.
func startPublishedJobs(t *testing.T, c *nomadrig.Cluster, client *nomadrig.Machine) {
	t.Helper()

	client.StartWithMesh()
	watchClosedPort(t, c, client.Address+":8081")
	c.Must("meshctl intention allow api api")

	c.Submit(publishedJob)
	c.Submit(transparentJob("api", openAndClosedPorts, "", ""))
	c.WaitForDeployment("plain", 0, "successful")
	c.WaitForDeployment("api", 0, "successful")
	waitForPublishedJobs(c, client)
}

func waitForPublishedJobs(c *nomadrig.Cluster, client *nomadrig.Machine) {
	c.T.Helper()

	c.WaitFor("plain", "curl -sm 2 "+client.Address+":7080")
	c.WaitFor("api", "curl -sm 2 --http0.9 "+client.Address+":7082")
	client.WaitFor("[api]", inJob("api", "0", "wget -qO- api.virtual.consul"))
	client.WaitFor("7080", "curl -s 127.0.0.1:8500/v1/health/service/plain?passing")

	// The application does listen on the closed port.
	client.WaitFor(":8081", inJob("api", "0", "netstat -ltn"))
}

func TestFullPowerLoss(t *testing.T) {
	c := nomadrig.New(t, "")
	client := c.BootMachine(true)
	startPublishedJobs(t, c, client)

	t.Log("Published ports and transparent_proxy come back after a loss of power.")
	client.PowerCycle()
	waitForPublishedJobs(c, client)
	t.Log(c.Must("nomad job allocs api && nomad job allocs plain"))

	t.Log("They also come back if the client boots before the mesh's server.")
	c.Server.Freeze()
	client.PowerCycle()
	c.WaitFor("plain", "curl -sm 2 "+client.Address+":7080")
	c.Server.Thaw()
	waitForPublishedJobs(c, client)

	t.Log("Intentions still apply.")
	c.Must("meshctl intention deny api api --replace --wait=false")
	client.WaitFor("[wget: ", inJob("api", "0", "wget -qO- api.virtual.consul"))
	c.Must("meshctl intention allow api api --replace")

	t.Log("Nomad keeps running when the agent and the proxy restart or stop.")
	const nomadProcess = "systemctl show --property MainPID,ActiveState nomad"
	before := client.Must(nomadProcess)
	client.Must("systemctl restart meshd-agent mesh-proxy && systemctl stop meshd-agent")
	after := client.Must(nomadProcess)
	if after != before {
		t.Errorf("Nomad changed from %q to %q", before, after)
	}

	t.Log("Starting Nomad starts the agent first.")
	client.Must("systemctl restart nomad && systemctl is-active meshd-agent")
	waitForPublishedJobs(c, client)
}

// Docker restarts an allocation's pause container with an empty network. Nomad notices that only if its CNI plugins are recent.
func TestFullPowerLossWithOldCNI(t *testing.T) {
	// Nomad replaces an allocation that is so new that its network isn't saved yet. Stopping Nomad saves it, and leaves the tasks running.
	const saveState = "systemctl stop nomad"

	wantNoNetwork := func(t *testing.T, client *nomadrig.Machine, job string) {
		t.Helper()

		client.WaitFor("["+job+"]", inJob(job, "0", "wget -qO- 127.0.0.1:8080"))
		links := client.Must(inJob(job, "0", "ip link"))
		if !strings.Contains(links, "LOOPBACK") || strings.Contains(links, "eth0") {
			t.Errorf("%s should have only a loopback interface: %s", job, links)
		}
	}

	t.Run("consul", func(t *testing.T) {
		c := nomadrig.New(t, "")
		client := c.BootMachine(false)
		client.StartWithConsul()
		c.Submit(publishedJob)
		c.WaitForDeployment("plain", 0, "successful")
		c.WaitFor("plain", "curl -sm 2 "+client.Address+":7080")

		client.Must(saveState)
		client.PowerCycle()
		wantNoNetwork(t, client, "plain")
	})

	t.Run("meshd", func(t *testing.T) {
		c := nomadrig.New(t, "")
		client := c.BootMachine(false)
		startPublishedJobs(t, c, client)

		client.Must(saveState)
		client.PowerCycle()
		wantNoNetwork(t, client, "plain")
		wantNoNetwork(t, client, "api")
		client.WaitFor("consul-cni plugin has not closed", "meshctl check --local")

		t.Log("Replacing the allocations repairs them.")
		c.Must(`for job in plain api; do nomad alloc stop -detach "$(nomad job allocs -t '{{(index . 0).ID}}' $job)"; done`)
		waitForPublishedJobs(c, client)
	})
}
