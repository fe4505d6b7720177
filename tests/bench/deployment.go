package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/bench/load"
	"github.com/meshd/meshd/tests/e2e/conformance/rig"
)

const (
	serverIP      = "10.77.0.1"
	callerIP      = "10.77.0.11"
	destinationIP = "10.77.0.12"

	firstServicePort = 8000
	firstServiceUID  = 3000
	upstreamPort     = 9000
	// enforcedServices is how many adopted services are at the enforced stage. The others are closed.
	enforcedServices = 4
)

const (
	bridgeScript = `ip link add br0 address 02:00:00:00:00:01 type bridge
ip address add ` + serverIP + `/24 dev br0
ip link set br0 up`
	plugScript = `ip link add to-%[1]s type veth peer name eth0 netns %[2]d
ip link set to-%[1]s master br0 up`
	addressScript = `ip address add %s/24 dev eth0
ip link set eth0 up
ip route add default via ` + serverIP

	agentConfig = `node_name = %q
group = "root"
proxy {
  socket = "/run/meshd/feed"
  user = "root"
}
`
	callerService = `service "web" {
  workload { user = "%d" }
  upstream "api" { local_port = %d }
}
`
	adoptableService = `service %q {
  port = %d
  protocol = "http"
  adoptable = true
  workload { user = "%d" }
}
`
	adoptionManifest = `adoption %q {
  stage = %q
  addresses = [{ address = "%s:%d", node = %q }]
}
`
)

// deployment is a whole mesh of one build: a server, and two hosts with an agent and a proxy each.
type deployment struct {
	name string
	// services is how many services the destination has. If captured is set, all are adopted.
	services int
	captured bool

	server, caller, destination host
	// The proxies restart for each sample, and the daemons don't.
	daemons, proxies field
	// otherPIDs are the backend and the agents.
	otherPIDs []int
}

func (d *deployment) close() error { return errors.Join(d.proxies.close(), d.daemons.close()) }

func (d *deployment) alive() error { return errors.Join(d.proxies.alive(), d.daemons.alive()) }

// start sets up the mesh with the programs in bin. The caller must close the deployment, even after an error.
func (d *deployment) start(ctx context.Context, o options, bin string) (err error) {
	for _, h := range []*host{&d.server, &d.caller, &d.destination} {
		if *h, err = d.daemons.newHost(bin); err != nil {
			return err
		}
	}
	if err := errors.Join(d.startServer(ctx), d.startBackend(o.self)); err != nil {
		return err
	}

	services, manifest := d.definitions()
	if err := d.join(ctx, d.destination, calleeID, destinationIP, services); err != nil {
		return err
	}
	if err := d.join(ctx, d.caller, callerID, callerIP, fmt.Sprintf(callerService, callerUID, upstreamPort)); err != nil {
		return err
	}
	if _, err := d.server.meshctl(ctx, d.alive, "intention allow web api"); err != nil {
		return err
	}
	if err := d.restartProxies(ctx, o.setting); err != nil {
		return err
	}
	if !d.captured {
		return nil
	}

	for _, h := range []host{d.destination, d.caller} {
		if _, err := h.meshctl(ctx, d.alive, "capture on --confirm 0s"); err != nil {
			return err
		}
	}
	if err := d.server.configure("adoptions.hcl", manifest); err != nil {
		return err
	}
	_, err = d.server.meshctl(ctx, d.alive, "apply -f /etc/meshd/adoptions.hcl --wait")
	return err
}

// definitions returns the destination's services and their adoptions.
func (d *deployment) definitions() (string, string) {
	var services, adoptions strings.Builder
	for i := range d.services {
		stage := "closed"
		if i < enforcedServices {
			stage = "enforced"
		}
		fmt.Fprintf(&services, adoptableService, clusterName(i), firstServicePort+i, firstServiceUID+i)
		fmt.Fprintf(&adoptions, adoptionManifest, clusterName(i), stage, destinationIP, firstServicePort+i, calleeID)
	}
	return services.String(), adoptions.String()
}

func (d *deployment) startServer(ctx context.Context) error {
	if _, err := d.server.shell(ctx, bridgeScript); err != nil {
		return err
	}
	settings := fmt.Sprintf("trust_domain = %q\nadvertise = %q\n", trustDomain, serverIP)
	if err := d.server.configure("server.hcl", settings); err != nil {
		return err
	}

	_, err := d.daemons.started(d.server.start("meshd", "server"))
	return err
}

// startBackend starts one process that serves the ports of all services.
func (d *deployment) startBackend(self string) error {
	_, files, err := d.daemons.listen(2) // the backend's default ports, which get no calls
	if err != nil {
		return err
	}

	for i := range d.services {
		var file *os.File
		err := d.destination.as(firstServiceUID+i, func() error {
			listener, err := net.ListenTCP("tcp4", &net.TCPAddr{Port: firstServicePort + i})
			if err != nil {
				return err
			}
			file, err = listener.File()
			return errors.Join(err, listener.Close())
		})
		if err != nil {
			return err
		}
		d.daemons.closers = append(d.daemons.closers, file.Close)
		files = append(files, file)
	}

	command := slices.Concat(quiet(), []string{self, backendCommand, strconv.Itoa(d.services)})
	pid, err := d.daemons.started(rig.Start("nsenter", d.destination.enter(command...), rig.Options{Files: files}))
	d.otherPIDs = append(d.otherPIDs, pid)
	return err
}

// join connects a host to the server's bridge, and starts its agent.
func (d *deployment) join(ctx context.Context, h host, name, address, services string) error {
	if _, err := d.server.shell(ctx, fmt.Sprintf(plugScript, name, h.pid)); err != nil {
		return err
	}
	if _, err := h.shell(ctx, fmt.Sprintf(addressScript, address)); err != nil {
		return err
	}
	token, err := d.server.meshctl(ctx, d.alive, "token join --services '*' --node "+name)
	if err != nil {
		return err
	}

	err = errors.Join(
		h.configure("join.token", token),
		h.configure("agent.hcl", fmt.Sprintf(agentConfig, name)),
		h.configure("services.d/all.hcl", services),
	)
	if err != nil {
		return err
	}

	pid, err := d.daemons.started(h.start("meshd", "agent"))
	d.otherPIDs = append(d.otherPIDs, pid)
	return err
}

// restartProxies replaces both proxies, and waits until the explicit upstream works.
func (d *deployment) restartProxies(ctx context.Context, s setting) error {
	if err := d.proxies.close(); err != nil {
		return err
	}
	d.proxies = field{}

	cpus, _ := s.cpus()
	for _, h := range []host{d.destination, d.caller} {
		err := harness.OnCPUs(cpus, func() error {
			_, err := d.proxies.started(h.start(
				meshName, "--feed", "/run/meshd/feed", "--state", "/var/lib/mesh-proxy", "--drain-timeout", "1s"))
			return err
		})
		if err != nil {
			return err
		}
	}
	return d.await(ctx, upstreamAddress())
}

func upstreamAddress() string { return net.JoinHostPort("127.0.0.1", strconv.Itoa(upstreamPort)) }

func (d *deployment) lane() lane {
	l := lane{name: d.name, address: upstreamAddress(), deployment: d}
	if d.captured {
		l.address = net.JoinHostPort(destinationIP, strconv.Itoa(firstServicePort))
	}
	for _, p := range slices.Backward(d.proxies.processes) { // the caller's proxy comes first
		l.parts = append(l.parts, part{pids: []int{p.PID()}})
	}
	return l
}

// await waits until a call to an address arrives with the caller's identity, which proves that it used the mesh.
func (d *deployment) await(ctx context.Context, address string) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()

	dial := func(ctx context.Context, network, address string) (conn net.Conn, err error) {
		err = d.caller.as(callerUID, func() (err error) {
			conn, err = new(net.Dialer).DialContext(ctx, network, address)
			return err
		})
		return conn, err
	}
	caller := &http.Client{Transport: &http.Transport{DialContext: dial}}

	return harness.Retry(ctx, d.alive, func() error {
		status, head, err := fetch(ctx, caller, "http://"+address+load.EchoPath)
		if err == nil && !carriesCaller(head) {
			err = fmt.Errorf("a call to %s didn't arrive with its identity: status %d, %q", address, status, head)
		}
		return err
	})
}
