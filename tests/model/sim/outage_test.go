package sim_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/model/sim"
	"github.com/meshd/meshd/tests/testutil/check"
)

// probeTime is long enough for hosts to notice an outage, and to finish a few rounds of readiness probes.
const probeTime = 20 * time.Second

// site is a world with one caller and one destination.
type site struct {
	*world

	web, api *host
}

func runSite(t *testing.T, test func(site)) {
	t.Helper()
	t.Parallel()

	simulate(t, func(t *testing.T, mesh *sim.Mesh) {
		w := newWorld(t, mesh, 0, 2)
		test(site{world: w, web: w.hostOf("web"), api: w.hostOf("api")})
	})
}

func (s site) call() error { return s.web.Call(webToAPI, s.api.Host) }

func (s site) unused() error {
	endpoints := s.web.Proxy.Plan().Endpoints(webToAPI)
	if len(endpoints) > 0 {
		return fmt.Errorf("the caller uses %+v", endpoints)
	}

	return nil
}

func (s site) soon(condition func() error) {
	s.t.Helper()
	check.NoError(s.t, sim.Await(probeTime, condition))
}

func (s site) throughout(period time.Duration, condition func() error) {
	s.t.Helper()

	for end := time.Now().Add(period); time.Now().Before(end); time.Sleep(250 * time.Millisecond) {
		check.NoError(s.t, condition())
	}
}

// duringShutdown shuts a host down, and calls step in the middle of its drain.
func duringShutdown(h *host, step func()) {
	done := make(chan struct{})

	go func() {
		defer close(done)
		h.Shutdown()
	}()

	time.Sleep(500 * time.Millisecond)
	step()
	<-done
}

// shutDownSite is a step of the seeds. It turns all machines off in random order, and requires calls to work once only the hosts are back.
func (w *world) shutDownSite() {
	w.converge()

	steps := []func(){w.StopServers}

	for _, member := range w.members() {
		member.registered = false
		steps = append(steps, member.Shutdown)
	}

	for _, i := range w.random.Perm(len(steps)) {
		steps[i]()
	}

	for _, i := range w.random.Perm(len(w.members())) {
		w.members()[i].Start()
		time.Sleep(pick(w, []time.Duration{0, 3 * time.Second}))
	}

	w.require("calls need no server", probeTime, func() (err error) {
		for _, member := range w.members() {
			for _, route := range routes {
				err = errors.Join(err, w.checkCaller(member, route))
			}
		}

		return err
	})
}

func TestHostsBootBeforeServers(t *testing.T) {
	t.Parallel()

	for name, shutDown := range map[string]func(site){
		"the destination stops long before the rest": func(s site) {
			s.api.Shutdown()
			time.Sleep(35 * time.Second) // the servers remove the empty service
			s.web.Shutdown()
		},
		"the servers stop first":            func(s site) { s.StopServers(); s.api.Shutdown(); s.web.Shutdown() },
		"the servers fail during the drain": func(s site) { duringShutdown(s.api, s.failAllServers) },
		"the caller fails during the drain": func(s site) { duringShutdown(s.api, s.web.PowerOff) },
		"the application stops before a drain": func(s site) {
			s.api.StopApp(appPorts["api"])
			s.soon(s.unused)
			s.api.Shutdown()
		},
	} {
		t.Run(name, func(t *testing.T) {
			runSite(t, func(s site) {
				shutDown(s)
				s.StopServers()

				s.web.Start()
				time.Sleep(5 * time.Second)
				s.api.deploy("api")
				s.api.Start()
				s.soon(s.call)
			})
		})
	}
}

func TestProbedInstanceHasNoGaps(t *testing.T) {
	runSite(t, func(s site) {
		s.api.Shutdown()
		check.NoError(s.t, s.unused())

		s.StopServers()
		s.throughout(probeTime, s.unused) // a host that stays off gets no calls

		s.api.Start()
		s.soon(s.call)

		for _, h := range []*host{s.web, s.api} {
			h.StopAgent()
			s.throughout(probeTime, s.call)
			h.Start()
			s.throughout(probeTime, s.call)
		}

		// The caller reconnects first.
		s.cutOff(s.api.Host)
		s.StartServers()
		s.throughout(10*time.Second, s.call)
		s.Network.Heal()
		s.throughout(40*time.Second, s.call)
	})
}

func TestIsolatedCallerFindsRebootedHost(t *testing.T) {
	runSite(t, func(s site) {
		s.api.Shutdown()
		s.cutOff(s.web.Host)
		s.api.Start()
		s.soon(s.call)
	})
}

// The destination is off while the operator acts, so it boots believing that it should serve.
func TestOperatorDecisionsOutlastOutage(t *testing.T) {
	t.Parallel()

	for name, decide := range map[string]func(site, *node){
		"drain":  func(s site, n *node) { s.drainNode(n) },
		"leave":  func(s site, n *node) { send(s.world, (*client.Client).Leave, n.name) },
		"delete": func(s site, n *node) { s.deleteNode(n) },
		"revoke": func(s site, n *node) { s.revoke(n) },
		"deny":   func(s site, _ *node) { s.deny(webToAPI) },
		"forbid the service": func(s site, n *node) {
			s.apply(resource(client.KindNode, catalog.Node{Name: n.name, Services: []string{optionalService}}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			runSite(t, func(s site) {
				s.api.Shutdown()
				decide(s, s.nodes[slices.Index(mainServices, "api")])
				time.Sleep(time.Second)

				s.StopServers()
				s.api.Start()
				s.throughout(probeTime, s.unused)
			})
		})
	}
}

func (s site) drainNode(n *node) {
	_, err := s.Servers[0].API.Drain(s.Context(), client.Ref{Kind: client.KindNode, Parts: []string{n.name}}, client.DrainRequest{})
	check.NoError(s.t, err)
}

// checkPort must be open for the check in defineFailingCheck to pass.
const checkPort = 8100

func (s site) defineFailingCheck() {
	s.api.DefineService("api", `
		port     = 8002
		protocol = "tcp"
		check "warm" {
			tcp      = "127.0.0.1:8100"
			interval = "1s"
		}`)
	s.soon(s.unused)
}

func TestHealthRecoversDuringOutage(t *testing.T) {
	runSite(t, func(s site) {
		s.defineFailingCheck()
		s.StopServers()
		s.throughout(probeTime, s.unused)

		s.api.StartApp(checkPort)
		check.NoError(s.t, sim.Await(10*time.Second, s.call))

		s.api.StopApp(checkPort)
		s.soon(s.unused)
	})
}

// A container's service disappears whenever the container stops.
func TestWorkloadsRestartDuringOutage(t *testing.T) {
	runSite(t, func(s site) {
		s.failAllServers()
		s.web.RemoveService("web")
		s.api.RemoveService("api")
		s.soon(s.unused)
		time.Sleep(probeTime)

		s.api.PowerOff()
		s.api.Start()
		time.Sleep(probeTime)

		s.web.deploy("web")
		s.api.deploy("api")
		s.soon(s.call)
	})
}

func TestCallsLastUntilCertificatesExpire(t *testing.T) {
	runSite(t, func(s site) {
		expiry := s.web.Proxy.Plan().Leaf("web").NotAfter()

		// Machines that are off cost no CPU time.
		s.api.Shutdown()
		s.web.Shutdown()
		s.StopServers()
		time.Sleep(time.Until(expiry) - time.Minute)

		s.api.Start()
		s.web.Start()
		s.soon(s.call)
		s.throughout(time.Until(expiry)-time.Second, s.call)

		time.Sleep(2 * time.Second)

		if s.call() == nil {
			s.t.Error("the call succeeds with an expired certificate")
		}
	})
}

func TestIsolatedHostsKeepServing(t *testing.T) {
	runSite(t, func(s site) {
		s.cutOff(s.api.Host)
		s.throughout(probeTime, s.call)

		if s.web.Proxy.Plan().Endpoints(webToAPI)[0].Tier == 0 {
			s.t.Error("the isolated node isn't stale")
		}

		s.cutOff(s.web.Host)
		s.throughout(probeTime, s.call)
	})
}

func TestDrainSurvivesReboot(t *testing.T) {
	runSite(t, func(s site) {
		s.drainNode(s.nodes[slices.Index(mainServices, "api")])
		s.api.Shutdown()
		s.api.Start()
		s.soon(s.checkServers)
		s.throughout(3*time.Second, s.unused)

		s.StopServers()
		s.throughout(probeTime, s.unused)
	})
}

func TestIsolatedCallerFindsRecoveredInstance(t *testing.T) {
	runSite(t, func(s site) {
		s.defineFailingCheck()
		s.cutOff(s.web.Host)
		s.throughout(probeTime, s.unused)

		s.api.StartApp(checkPort)
		check.NoError(s.t, sim.Await(10*time.Second, s.call))
	})
}

// The destination boots during an outage, and still can't reach the servers after it.
func TestWaitCountsProbedInstances(t *testing.T) {
	t.Parallel()

	for name, finish := range map[string]func(site){
		"the host reconnects": func(s site) {
			s.Network.Heal()
			s.requireWait("api", rejectionLimit, true)
		},
		"the caller gives up": func(s site) {
			s.requireWait("api", rejectionLimit, true)
			check.NoError(s.t, s.unused())
		},
		"the caller is denied": func(s site) {
			s.deny(webToAPI)
			s.requireWait("api", 10*time.Second, true)
			check.NoError(s.t, s.unused())
		},
	} {
		t.Run(name, func(t *testing.T) {
			runSite(t, func(s site) {
				s.api.Shutdown()
				s.requireWait("api", time.Second, true) // scaling in delays nothing

				s.StopServers()
				s.cutOff(s.api.Host)
				s.api.Start()
				s.soon(s.call)

				s.StartServers()
				s.requireWait("api", 6*time.Second, false)
				check.NoError(s.t, s.call())
				finish(s)
			})
		})
	}
}

func TestFailingCheckGoesUnnoticedDuringOutage(t *testing.T) {
	runSite(t, func(s site) {
		s.defineFailingCheck()
		s.api.StartApp(checkPort)
		s.soon(s.call)

		s.StopServers()
		s.api.StopApp(checkPort)
		s.throughout(probeTime, s.call)
	})
}
