package sim_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/model/sim"
)

const (
	// leaderPort is open on the database hosts that consider themselves the primary.
	leaderPort = 8008
	// roleLimit allows for a lease to expire, and for probes to time out.
	roleLimit = 20 * time.Second
)

// database is the service db with roles, and one of its callers.
type database struct {
	*world

	caller, first, second *host
}

// declareRoles makes first the primary, and second a replica.
func (d database) declareRoles() {
	for _, h := range []*host{d.first, d.second} {
		h.deploy("db")
		h.DefineService("db", `
			port     = 8003
			protocol = "tcp"
			meta     = { role = "replica" }
			check "primary" {
				tcp      = "127.0.0.1:8008"
				interval = "1s"
				role     = "primary"
			}`)
	}

	d.switchOver(d.second, d.first)
	d.apply(client.Resource{
		Kind: client.KindServicePolicy,
		Spec: []byte(`{"name": "db", "roles": [{"name": "primary", "exclusive": true}, {"name": "replica"}]}`),
	})
	d.await("primary", d.first)
	d.await("replica", d.second)
}

func (d database) switchOver(from, to *host) {
	d.Logf("switch the primary from %s to %s", from, to)
	from.StopApp(leaderPort)
	to.StartApp(leaderPort)
}

func (d database) checkHolders(role string, holders []*host) error {
	var want []string
	for _, h := range holders {
		want = append(want, h.Node)
	}

	got := d.caller.Holders(apiToDB, role)
	if !slices.Equal(got, want) {
		return fmt.Errorf("calls for %s reach %v, want %v", role, got, want)
	}

	return nil
}

func (d database) await(role string, holders ...*host) {
	d.require("callers follow a role", roleLimit, func() error { return d.checkHolders(role, holders) })
}

// primaryStays requires calls for the primary to reach exactly these hosts throughout roleLimit.
func (d database) primaryStays(holders ...*host) {
	const step = 50 * time.Millisecond

	for range roleLimit / step {
		time.Sleep(step)

		if err := d.checkHolders("primary", holders); err != nil {
			d.violate("callers follow a role", "%v", err)
			d.t.FailNow()
		}
	}
}

func (d database) requireNoProbes() {
	before := d.second.Proxy.RoleProbeActivity.Load()
	time.Sleep(5 * time.Second)

	if d.second.Proxy.RoleProbeActivity.Load() != before {
		d.t.Error("a healthy mesh sends role probes")
	}
}

// switchOverDuringOutage is a step of the seeds.
func (w *world) switchOverDuringOutage() {
	d := database{world: w, caller: w.hostOf("api"), first: w.hostOf("db"), second: w.nodes[5].host}
	if d.caller == nil || d.first == nil || d.second == nil {
		return
	}

	w.allow(apiToDB)
	w.converge()
	d.declareRoles()

	faults := []func(){
		w.failAllServers, d.caller.StopAgent, d.first.StopAgent, d.first.PowerOff,
		func() { w.cutOff(d.caller.Host) }, func() { w.cutOff(d.first.Host) }, func() { w.cutOff(d.second.Host) },
	}
	pick(w, faults)()
	pick(w, faults)()

	d.switchOver(d.first, d.second)
	w.require("callers follow a role", convergenceLimit, func() error { return d.checkHolders("primary", []*host{d.second}) })

	d.first.deploy("db")
	d.second.deploy("db")
}

func TestRolesWithoutServers(t *testing.T) {
	t.Parallel()

	for name, scenario := range map[string]func(database){
		"the primary loses the servers": primaryIsCutOff,
		"the caller loses the servers":  callerIsCutOff,
		"a frozen claim":                primaryLosesAgent,
		"the primary dies":              primaryDiesDuringOutage,
		"a site shutdown":               databaseBootsBeforeServers,
		"only one instance boots":       formerPrimaryBootsAlone,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			simulate(t, func(t *testing.T, mesh *sim.Mesh) {
				w := newWorld(t, mesh, 0, len(mainServices))
				w.join(w.nodes[5])
				w.converge()

				d := database{world: w, caller: w.hostOf("api"), first: w.hostOf("db"), second: w.nodes[5].host}
				d.declareRoles()
				scenario(d)
			})
		})
	}
}

func primaryIsCutOff(d database) {
	d.requireNoProbes()
	d.cutOff(d.first.Host)
	d.primaryStays(d.first)

	d.second.StartApp(leaderPort) // a confirmed claim beats a current one
	d.await("primary", d.second)

	d.first.StopApp(leaderPort)
	d.await("replica", d.first)

	d.converge()
	d.primaryStays(d.second)
	d.requireNoProbes()
}

func callerIsCutOff(d database) {
	d.cutOff(d.caller.Host)
	d.switchOver(d.first, d.second)
	d.await("primary", d.second)
	d.await("replica", d.first)

	d.caller.StopAgent()
	d.switchOver(d.second, d.first)
	d.await("primary", d.first)
}

func primaryLosesAgent(d database) {
	d.first.StopAgent()
	d.primaryStays(d.first)

	d.failAllServers()
	d.switchOver(d.first, d.second)
	d.await("primary", d.second)

	// The frozen claim stays void without its successor, even for a new proxy process.
	d.second.StopApp(leaderPort)
	d.await("primary")
	d.caller.PowerOff()
	d.caller.Start()
	d.primaryStays()

	d.first.StartApp(leaderPort)
	d.first.Start()
	d.await("primary", d.first)
}

func primaryDiesDuringOutage(d database) {
	d.failAllServers()
	d.primaryStays(d.first)

	d.second.StartApp(leaderPort) // two current claims
	d.await("primary")

	d.first.PowerOff()
	d.await("primary", d.second)

	// The servers return with the dead host as their primary.
	d.StartServers()
	d.primaryStays(d.second)
	d.primaryStays(d.second)
}

func databaseBootsBeforeServers(d database) {
	d.first.Shutdown()
	d.second.Shutdown()
	time.Sleep(35 * time.Second) // the servers remove the empty service
	d.caller.Shutdown()
	d.StopServers()

	// The former replica wins the election after the boot.
	d.switchOver(d.first, d.second)

	for _, h := range []*host{d.caller, d.first, d.second} {
		h.Start()
	}

	d.await("primary", d.second)
	d.await("replica", d.first)

	d.StartServers()
	d.primaryStays(d.second)
}

// formerPrimaryBootsAlone leaves the caller with a dead instance that looks healthy, and a live one that had shut down.
func formerPrimaryBootsAlone(d database) {
	d.first.Shutdown()
	d.switchOver(d.first, d.second)
	d.await("primary", d.second)

	d.StopServers()
	d.second.PowerOff()
	d.first.Start()

	d.require("calls need no server", probeTime, func() error { return d.caller.Call(apiToDB, d.first.Host) })
	d.await("replica", d.first)

	d.second.Start()
	d.await("primary", d.second)
}
