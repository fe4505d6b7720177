//go:build integration

package adoption_test

import (
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	// requestsPerState is how many requests must end while a part of the stack is down, and again after it is back.
	requestsPerState = 24
	// maxPowerOffDelay is how much later than without the mesh a machine may power off, counting from the exit of its applications.
	maxPowerOffDelay = 10 * time.Second
	// maxStall is how much longer than without the mesh those requests may take while a backend is down. A connection that hangs
	// instead of being refused fails no request, but costs each one a connect timeout.
	maxStall        = 15 * time.Second
	floatingAddress = "10.77.0.100"
	// postgresUnit is shell code for the name of the cluster's unit.
	postgresUnit = "postgresql@$(ls /etc/postgresql)-main"
)

// disruption is something that happens to the Django stack under load.
type disruption struct {
	name  string
	pages []page
	run   func(*testing.T, *trial)
}

func disruptions(app application) []disruption {
	all := []disruption{
		{"haproxy", []page{haproxyPage}, func(t *testing.T, r *trial) { t.Helper(); r.restartBackends(t, haproxyPage) }},
		{"nginx", []page{nginxPage}, func(t *testing.T, r *trial) { t.Helper(); r.restartBackends(t, nginxPage) }},
		{"libpq", []page{haproxyPage}, stopPrimary},
		{"keepalived", []page{floatingPage}, moveFloatingAddress},
	}

	for _, name := range app.machines {
		reboot := func(t *testing.T, r *trial) { t.Helper(); r.reboot(t, name) }
		all = append(all, disruption{"reboot-" + name, []page{orderPage, nginxPage, slowPage}, reboot})
	}

	return all
}

// gap is a period in which the application itself can fail a request, with or without the mesh. How many requests that hits is a matter
// of timing, so only the failures outside of gaps are compared. The application's state defines each gap, never the mesh's.
type gap struct {
	from, until time.Time
	// covers selects the failures that the gap can explain.
	covers func(result) bool
}

func anyFailure(result) bool { return true }

// isBadGateway matches a connection that gunicorn dropped from its accept queue when it stopped.
func isBadGateway(r result) bool { return r.status == http.StatusBadGateway }

// trial is one run of a disruption.
type trial struct {
	*site
	load *load
	gaps []gap
	// whileDown is how long the requests took in awaitRequestsWhileDown.
	whileDown time.Duration
	rebootTimes
}

// rebootTimes is zero unless a machine was rebooted.
type rebootTimes struct {
	// powerOff is how long the machine stayed on after its applications had exited.
	powerOff time.Duration
	// downtime is how long its applications didn't serve.
	downtime time.Duration
}

// outcome is the result of a trial.
type outcome struct {
	requests int
	// inGaps counts the failures that a gap explains, and failures has the others.
	inGaps    int
	failures  []result
	whileDown time.Duration
	rebootTimes
}

// String summarizes the outcome.
func (o outcome) String() string {
	text := fmt.Sprintf("%d of %d requests failed, plus %d in the application's own gaps", len(o.failures), o.requests, o.inGaps)
	if o.powerOff > 0 {
		text += fmt.Sprintf("; down for %.1f s, and off %.1f s after the applications", o.downtime.Seconds(), o.powerOff.Seconds())
	}

	return text
}

// disrupt runs a disruption, and waits until the stack has recovered.
func (s *site) disrupt(t *testing.T, d disruption) outcome {
	t.Helper()

	r := &trial{site: s, load: s.startLoad(t, d.pages)}
	r.load.await(t, clientsPerPage*len(d.pages))
	d.run(t, r)
	r.load.await(t, requestsPerState)
	r.load.stop()

	o := outcome{requests: r.load.requests, whileDown: r.whileDown, rebootTimes: r.rebootTimes}
	for _, failure := range r.load.failures {
		explains := func(g gap) bool {
			return failure.end.After(g.from) && failure.start.Before(g.until) && g.covers(failure)
		}
		if slices.ContainsFunc(r.gaps, explains) {
			o.inGaps++
		} else {
			o.failures = append(o.failures, failure)
		}
	}

	for _, g := range r.gaps {
		t.Logf("gap from %s to %s", g.from.Format(time.StampMilli), g.until.Format(time.StampMilli))
	}
	t.Log(o.String() + describe(o.failures))

	s.awaitDjangoStack(t)

	return o
}

func compare(t *testing.T, direct, mesh outcome) {
	t.Helper()

	t.Logf("without the mesh: %s", direct)
	if len(mesh.failures) > len(direct.failures) {
		t.Errorf("%d requests failed with the mesh, and %d without it", len(mesh.failures), len(direct.failures))
	}

	if mesh.whileDown > direct.whileDown+maxStall {
		t.Errorf("while a backend was down, the requests took %s with the mesh, and %s without it", mesh.whileDown, direct.whileDown)
	}

	if mesh.powerOff > direct.powerOff+maxPowerOffDelay {
		t.Errorf("the mesh delayed the power-off by %s", mesh.powerOff-direct.powerOff)
	}
}

// duringGap runs step, and records its duration as a gap.
func (r *trial) duringGap(covers func(result) bool, step func()) {
	from := time.Now()
	step()
	r.gaps = append(r.gaps, gap{from, time.Now(), covers})
}

func (r *trial) awaitRequestsWhileDown(t *testing.T) {
	t.Helper()

	start := time.Now()
	r.load.await(t, requestsPerState)
	r.whileDown += time.Since(start)
}

// restartBackends restarts gunicorn on one host after the other, without telling the balancer.
func (r *trial) restartBackends(t *testing.T, balanced page) {
	t.Helper()

	for _, name := range []string{"app1", "app2"} {
		r.duringGap(isBadGateway, func() { r.machines[name].Must("systemctl stop gunicorn") })
		r.awaitRequestsWhileDown(t)

		r.machines[name].Must("systemctl start gunicorn")
		r.awaitBackends(t, balanced)
	}
}

// stopPrimary makes libpq fall back to the second host of its connection string.
func stopPrimary(t *testing.T, r *trial) {
	t.Helper()

	r.duringGap(anyFailure, func() { r.machines["db1"].Must("systemctl stop " + postgresUnit) })
	r.awaitRequestsWhileDown(t)
	r.awaitContent(t, haproxyPage, "from the replica")

	r.machines["db1"].Must("systemctl start " + postgresUnit)
	r.awaitContent(t, haproxyPage, "from the primary")
}

// moveFloatingAddress fails over to db2 and back. In between, the primary is stopped, so that a call fails unless it follows the address.
func moveFloatingAddress(t *testing.T, r *trial) {
	t.Helper()

	r.duringGap(anyFailure, func() {
		r.machines["db1"].Must("systemctl stop keepalived")
		check.Eventually(t, "db2 has the floating address", func() bool { return r.holdsFloatingAddress("db2") })
	})
	r.awaitContent(t, floatingPage, "from the replica")

	r.machines["db1"].Must("systemctl stop " + postgresUnit)
	r.load.await(t, requestsPerState)
	r.machines["db1"].Must("systemctl start " + postgresUnit)

	// keepalived listens for a few seconds before it takes the address back, which is no reason for a call to fail.
	lastUnchanged := time.Now()
	r.machines["db1"].Must("systemctl start keepalived")
	check.Eventually(t, "only db1 has the floating address", func() bool {
		polled := time.Now()
		if !r.holdsFloatingAddress("db1") {
			lastUnchanged = polled
			return false
		}

		return !r.holdsFloatingAddress("db2")
	})
	r.gaps = append(r.gaps, gap{lastUnchanged, time.Now(), anyFailure})

	r.awaitContent(t, floatingPage, "from the primary")
}

func (s *site) holdsFloatingAddress(name string) bool {
	return strings.Contains(s.machines[name].Must("ip -brief address show eth0"), floatingAddress+"/")
}

// reboot reboots a machine. The gaps come from the units in testdata/django/common.sh, so a proxy that stops before the applications, or
// starts after them, fails requests outside of a gap.
func (r *trial) reboot(t *testing.T, name string) {
	t.Helper()

	machine := r.machines[name]
	clock := func(event string) time.Time { return check.Must(os.Stat(machine.Path("share", event))).ModTime() }

	machine.PowerOff()
	off := time.Now()
	machine.PowerOn()
	check.Eventually(t, name+" serves again", func() bool { return clock("serving").After(off) })

	stopping, exited, serving := clock("stopping"), clock("exited"), clock("serving")
	r.rebootTimes = rebootTimes{powerOff: off.Sub(exited), downtime: serving.Sub(stopping)}

	switch name {
	case "app1", "app2":
		r.gaps = []gap{{stopping, exited, isBadGateway}}
	case "db1", "db2":
		// Orders need both machines. Reports fail only if the database stops during their query.
		r.gaps = []gap{{stopping, serving, func(failed result) bool { return failed.page == orderPage }}, {stopping, exited, anyFailure}}
	default:
		r.gaps = []gap{{stopping, serving, anyFailure}}
	}

	r.awaitBackends(t, haproxyPage)
}
