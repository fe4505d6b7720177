//go:build integration

// Package motion_test changes a fleet and its services in random order while traffic flows.
package motion_test

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/fault/cluster"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

func TestMain(m *testing.M) {
	os.Exit(cluster.Main(m, "cmd/terraform-provider-mesh")) //nolint:forbidigo // TestMain is the main of a test
}

const (
	// The survivors and the caller are a minority of the nodes, so losing the rest of the group starts a quarantine.
	groupSize = 7
	survivors = 2

	lease       = 10 * time.Second
	forgetAfter = 5 * time.Second
)

// scenario is a mesh with one calling host and an autoscaling group that runs every service.
type scenario struct {
	*cluster.Run
	mesh     *mesh
	fleet    *fleet
	services []*service
	tools    *tools
	load     *load

	changes, automated int
}

// TestFleetInMotion runs every kind of change once per round. No request may be lost unless it was sent to a host that lost power, no
// denied call may reach an application, and nothing may be left in the mesh at the end.
func TestFleetInMotion(t *testing.T) {
	cluster.Row(t, func(r *cluster.Run) {
		s := newScenario(r)
		for range r.Rounds(1) {
			for _, step := range s.round() {
				step()
			}
		}
		s.load.stop()
		r.Logf("%d changes, %d of them through Terraform or Ansible", s.changes, s.automated)
		if 2*s.automated < s.changes {
			r.Error("fewer than half of the changes went through Terraform or Ansible")
		}
		s.decommission()
	})
}

func newScenario(r *cluster.Run) *scenario {
	s := &scenario{Run: r, mesh: newMesh(r.T), services: newServices()}
	s.tools = newTools(r.T, s.mesh, s.services)
	for _, svc := range s.services {
		s.tools.allow(svc)
	}
	s.load = newLoad(r.T)
	s.fleet = newFleet(r.T, s.mesh, s.load, s.services, s.tools.joinToken)
	s.fleet.grow(survivors)
	s.settle()
	s.load.start(s.fleet.caller.Host, s.services)
	return s
}

// round returns every kind of change in random order. Each service gets one kind of change.
func (s *scenario) round() []func() {
	steps := []func(){s.scaleIn, s.loseMostHosts, s.recreate, s.partition, s.rotateRoot}
	serviceChanges := []func(*service){s.addAndRemovePort, s.changeProtocol, s.rename}
	for i, j := range s.Random.Perm(len(s.services)) {
		steps = append(steps, func() { serviceChanges[i](s.services[j]) })
	}
	s.Random.Shuffle(len(steps), func(i, j int) { steps[i], steps[j] = steps[j], steps[i] })
	return steps
}

// change makes one change, and fails the test if traffic was lost.
func (s *scenario) change(what string, do func()) {
	s.Helper()
	s.Logf("%s %s", time.Now().UTC().Format("15:04:05.000"), what)
	runs := s.tools.runs
	do()
	s.changes++
	if s.tools.runs > runs {
		s.automated++
	}
	s.load.more()
}

// settle waits until exactly the group's hosts run each service, as it is now defined.
func (s *scenario) settle() {
	s.Helper()
	for _, svc := range s.services {
		s.mesh.awaitService(svc.name, svc, len(s.fleet.hosts))
	}
}

// pick returns n of the group's hosts.
func (s *scenario) pick(n int) []*host {
	hosts := slices.Clone(s.fleet.hosts)
	s.Random.Shuffle(len(hosts), func(i, j int) { hosts[i], hosts[j] = hosts[j], hosts[i] })
	return hosts[:n]
}

func (s *scenario) scaleOut() {
	if len(s.fleet.hosts) < groupSize {
		s.change("scale out", func() {
			s.fleet.grow(groupSize)
			s.settle()
		})
	}
}

func (s *scenario) scaleIn() {
	s.scaleOut()
	s.change("shut down more than half of the hosts", func() {
		s.fleet.shutDown(s.pick(groupSize - survivors)...)
		s.mesh.awaitNodes(s.fleet.nodes())
		s.settle()
	})
}

func (s *scenario) loseMostHosts() {
	s.scaleOut()
	s.change("power off more than half of the hosts", func() {
		s.load.outage(func() { s.fleet.powerOff(s.pick(groupSize - survivors)...) }, func() {
			s.settle()
			s.fleet.awaitEndpoints()
		})
		s.mesh.awaitNodes(s.fleet.nodes())
	})
}

func (s *scenario) recreate() {
	old := s.pick(1)[0]
	s.change("power off "+old.node+" and recreate it under the same name", func() {
		s.load.outage(func() { s.fleet.powerOff(old) }, func() {
			recreated := s.fleet.boot(old.node)
			s.mesh.awaitAddress(old.node, recreated.Address)
			s.settle()
			s.fleet.awaitEndpoints()
		})
	})
}

// partition cuts hosts off from the servers for longer than it takes to forget them. A minority is forgotten and must rejoin, and a
// majority must be quarantined instead.
func (s *scenario) partition() {
	s.scaleOut()
	cut := s.pick(2 + 3*s.Random.IntN(2))
	s.change(fmt.Sprintf("partition %d hosts from the servers", len(cut)), func() {
		var hosts []*machines.Host
		connected := s.fleet.nodes()
		for _, h := range cut {
			hosts = append(hosts, h.Host)
			delete(connected, h.node)
		}
		s.mesh.Net.Cut(s.T, hosts, cluster.Hosts(s.mesh.Servers...))
		if 2*len(cut) < groupSize {
			s.mesh.awaitNodes(connected)
		} else {
			<-time.After(2*lease + forgetAfter) // the length of the partition
			if got := len(s.mesh.list(client.KindNode)); got != len(s.fleet.nodes()) {
				s.Fatalf("%d of %d nodes are left during the partition", got, len(s.fleet.nodes()))
			}
		}
		s.mesh.Net.Heal(s.T)
		s.mesh.awaitNodes(s.fleet.nodes())
		s.settle()
	})
}

func (s *scenario) rotateRoot() {
	s.change("rotate the root", func() {
		s.mesh.meshctl("ca", "rotate", "--wait")
		s.tools.terraform() // replaces the group's token once it is too many roots behind
	})
}

// redeploy rolls a changed definition out to the hosts. The central record changes before, after, or in the middle.
func (s *scenario) redeploy(svc *service) {
	hosts := s.pick(len(s.fleet.hosts))
	central := s.Random.IntN(len(hosts) + 1)
	for i := range len(hosts) + 1 {
		if i == central {
			s.tools.declare(svc)
		}
		switch {
		case i == len(hosts):
		case i == 0 && svc.manager == byInstances: // a canary
			s.tools.ansible(copyTask(hosts[i].Path("services.d", svc.name+".hcl"), svc.definition(svc.name)))
		default:
			hosts[i].define(svc, svc.name)
		}
		s.load.more()
	}
	s.settle()
}

func (s *scenario) addAndRemovePort(svc *service) {
	s.change("add a port to "+svc.name, func() {
		svc.extraPort = true
		s.redeploy(svc)
	})
	for _, port := range []string{extraPort, ""} {
		s.change(fmt.Sprintf("point the upstream of %s at port %q", svc.name, port), func() {
			s.load.awaitCall(svc.appPort(port), func() { s.repoint(svc, port) })
		})
	}
	s.change("remove a port from "+svc.name, func() {
		svc.extraPort = false
		s.redeploy(svc)
	})
}

func (s *scenario) repoint(svc *service, port string) {
	svc.upstreamPort = port
	s.tools.ansible(copyTask(s.fleet.caller.Path("services.d", callersFile), callers(s.services)))
}

func (s *scenario) changeProtocol(svc *service) {
	others := slices.DeleteFunc(slices.Clone(svc.protocols), func(p string) bool { return p == svc.protocol })
	protocol := others[s.Random.IntN(len(others))]
	s.change(fmt.Sprintf("change %s from %s to %s", svc.name, svc.protocol, protocol), func() {
		svc.protocol = protocol
		s.redeploy(svc)
	})
}

// rename follows docs/guide/rename.md.
func (s *scenario) rename(svc *service) {
	old, name := svc.name, fmt.Sprintf("%s-%d", svc.base, s.changes)
	s.change("rename "+old+" to "+name, func() {
		svc.name, svc.formerName = name, old
		s.tools.allow(svc)
		for _, h := range s.fleet.hosts {
			h.define(svc, name)
		}
		s.settle()
		s.repoint(svc, "")
		s.fleet.awaitUpstream(name)
		for _, h := range s.fleet.hosts {
			check.NoError(s, os.Remove(h.Path("services.d", old+".hcl")))
		}
		s.mesh.awaitService(old, svc, 0)
		s.load.reconnect()
		svc.formerName = ""
		s.tools.retire(svc, old)
	})
}

// decommission shuts everything down, and waits until the mesh is empty.
func (s *scenario) decommission() {
	s.fleet.shutDown(s.fleet.caller)
	s.fleet.shutDown(s.fleet.hosts...)
	s.tools.destroy()
	check.Within(s, check.Timeout, "nothing is left", func() string {
		var left []string
		for _, kind := range []client.Kind{client.KindNode, client.KindService, client.KindInstance, client.KindIntention} {
			for _, item := range s.mesh.list(kind) {
				left = append(left, fmt.Sprintf("%s %s", kind, item.Name))
			}
		}
		certificates, err := s.mesh.api.Certificates(s.Context(), "")
		if err != nil {
			return err.Error()
		}
		for _, c := range certificates.Certificates {
			left = append(left, fmt.Sprintf("certificate %s of %s", c.ID, c.Node))
		}
		alerts, err := s.mesh.api.Alerts(s.Context())
		if err != nil {
			return err.Error()
		}
		for _, a := range alerts.Alerts {
			left = append(left, "alert "+a.Summary)
		}
		return strings.Join(left, "\n")
	})
}
