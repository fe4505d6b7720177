package alert_test

import (
	"flag"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/alert"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/incident"
	"github.com/meshd/meshd/server/internal/lifecycle"
	"github.com/meshd/meshd/tests/testutil/check"
)

var stable = flag.Bool("stable", false, "keep one leader instead of holding an election before every scan")

const startupTime = time.Minute

// A cluster has a new leader for every scan, which knows only the incident records that its predecessor sent.
type cluster struct {
	*incident.Log
	mesh   *simulation
	term   lifecycle.Term
	leader *alert.Monitor
	stable bool
}

func (s *simulation) cluster() *cluster { return &cluster{mesh: s, stable: *stable} }

func (c *cluster) Term() lifecycle.Term { return c.term }

func (c *cluster) Record(scan lifecycle.Scan, leader bool) {
	c.Log.Record(scan, leader, &incident.Marks{})
}

func (c *cluster) elect() {
	next := incident.NewLog("", nil, slog.New(slog.DiscardHandler))
	if c.Log != nil {
		check.Must(next.Journal.Receive(c.Journal.Export()))
	}

	// The warmup is already over, so that it can't hide an early resolution.
	c.Log, c.term = next, lifecycle.Term{Started: time.Now().Add(-lifecycle.Warmup), Leader: true}
	c.leader = c.mesh.monitorWith(c)
}

func (c *cluster) scan() lifecycle.Scan {
	if c.leader == nil || !c.stable {
		c.elect()
	}

	return c.leader.Poll(c.mesh.t.Context())
}

// recorded plays a script from one second to another, and returns the root causes of the incidents that are on record by then.
func (c *cluster) recorded(events script, from, to int) string {
	for second := from; second <= to; second++ {
		if event := events[second]; event != nil {
			event(c.mesh)
		}

		c.mesh.tick()
		if second >= 0 && second%scanInterval == 0 {
			c.scan()
		}
	}

	var roots []client.Alert
	for _, one := range c.View(&incident.Marks{}, func(client.Alert) bool { return true }).Incidents() {
		roots = append(roots, one.Cause.Alert)
	}

	return strings.Join(rootCauses(roots), " ")
}

// After an election, hosts may take a while to reconnect. Their silence is no recovery.
func TestMissingHostsResolveNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const alertID = "errors/default/ads"

		servers := newSimulation(t).cluster()
		events := script{
			0:   set("ads", failing),
			55:  func(s *simulation) { s.silent["web"], s.silent["ads"] = true, true },
			70:  set("ads", fault{}),
			101: func(s *simulation) { clear(s.silent) },
		}

		for _, step := range []struct {
			from, to int
			want     lifecycle.Phase
		}{{-30, 20, lifecycle.Pending}, {21, 100, lifecycle.Firing}, {101, 110, lifecycle.Recovering}, {111, 180, lifecycle.Resolved}} {
			servers.recorded(events, step.from, step.to)

			if got := servers.States(time.Now())[alertID].Phase; got != step.want {
				t.Errorf("second %d: the phase is %q, want %q", step.to, got, step.want)
			}
		}
	})
}

func TestDowntimeIsNoRecovery(t *testing.T) {
	for _, downtime := range []time.Duration{6 * time.Minute, 2 * lifecycle.Retention} {
		synctest.Test(t, func(t *testing.T) {
			const alertID = "service_down/default/db"

			servers := newSimulation(t).cluster()
			servers.stable, servers.mesh.rate = true, 0
			servers.recorded(script{0: crash("db")}, 0, 60)

			<-time.After(downtime)
			servers.mesh.setHealth("db", catalog.HealthPassing, "")
			servers.elect()

			for _, want := range []lifecycle.Phase{lifecycle.Recovering, lifecycle.Recovering, lifecycle.Resolved} {
				if got := servers.scan().States[alertID]; got.Phase != want || got.Failure.Phase != want {
					t.Errorf("down for %s, and up for %s: got %+v, want the phase %q", downtime, time.Since(servers.term.Started), got, want)
				}
				<-time.After(holdTime * time.Second / 2)
			}

			if servers.States(time.Now())[alertID].Active {
				t.Errorf("down for %s: the record is still open", downtime)
			}
		})
	}
}
