package adopt_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestThereAndBack(t *testing.T) {
	t.Parallel()
	r := newRig(t)

	r.run(0, "adopt", "client only", "Next: meshctl adopt --all --to seen")
	r.run(0, "adopt --all --to closed --dry-run", "enforced → closed", "~Would break")
	r.wantStage("")

	r.run(0, "adopt db", "Next: meshctl adopt db --to routed")
	r.run(3, "adopt db", "observed for 1h", "192.0.2.2:3306 on b", "allow web → db", "firewall's per-source rules", "not approved")
	r.run(4, "intention get web db")

	r.input = "y\n"
	r.run(0, "adopt db", "db is routed", "? Watched for 1ms: no evidence", "? No evidence for web on a → 192.0.2.2:3306: ")
	r.run(0, "adopt db --to routed", "already routed")

	r.addCall(endpoint("cron", "a"))
	r.addCall(client.DirectEndpoint{})
	r.run(0, "adopt --all --to enforced --yes", "allow cron → db", "~allow web", "~firewall", "Next: meshctl adopt --all --to closed --keep-open db:3306")
	r.run(3, "adopt db", "outside the mesh: 192.0.2.1", "--keep-open db:3306", "~break web")
	r.run(2, "adopt db --keep-open db:3307")
	r.run(2, "adopt db --back --keep-open db:3306")
	r.run(2, "adopt db --back --preserve-dialed-address")

	var report struct {
		Steps []struct{ To, Outcome string }
	}
	check.NoError(t, json.Unmarshal(r.run(0, "adopt db --keep-open db:3306 -o json"), &report))
	if fmt.Sprint(report.Steps) != "[{closed applied}]" {
		t.Errorf("steps: %v", report.Steps)
	}

	r.run(0, "adopt --all --back --to seen", "db is enforced", "db is routed", "db is seen")
	r.run(0, "adopt db --back")
	r.run(0, "adopt db --back", "No adoption")
	r.wantStage("")

	r.run(4, "adopt bd", "db, web")
	for _, arguments := range []string{"--back", "db --all", "db web", "db --to open", "db --timeout=-1s"} {
		r.run(2, "adopt "+arguments)
	}
}

func TestNamesInUseAreNotGranted(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.put(client.KindIntention, `{"source": "admin", "destination": "*", "action": "allow"}`)
	r.put(client.KindIntention, `{"source": "web", "destination": "payments", "action": "allow"}`)

	for _, service := range []string{"db", "admin", "payments", "cron"} {
		proposal := client.DirectEndpoint{Service: name(service), Proposed: true, Node: "a", Unit: "x.service"}
		r.edit(func() {
			r.discovery.Workloads = append(r.discovery.Workloads, client.DiscoveredWorkload{DirectEndpoint: proposal})
		})
		r.addCall(proposal)
	}

	r.run(3, "adopt --all --to seen", "not approved")
	r.run(0, "adopt --all --to seen --yes --force", "Skipped db", "Skipped admin", "Skipped payments",
		"+ cron", "Next, on a: sudo meshd service accept")
	r.run(0, "adopt db --yes", "allow cron → db", "~allow db → db")

	node := check.Must(r.api.Get(t.Context(), client.Ref{Kind: client.KindNode, Parts: []string{"a"}}))
	if !strings.Contains(string(node.Spec), `["web","cron"]`) {
		t.Errorf("node a is %s", node.Spec)
	}
}

func TestDeniesAndUnknownHostsBlock(t *testing.T) {
	t.Parallel()
	r := newRig(t)

	r.edit(func() { r.discovery.Hosts[0].Unknown = "overflow" })
	r.run(3, "adopt db --to routed --yes", "Unknown: node a", "~node c", "--force")
	r.edit(func() { r.discovery.Hosts[0].Unknown = "" })

	r.input = "y\n"
	r.when("[y/N]", func() { r.put(client.KindIntention, `{"source": "*", "destination": "db", "action": "deny"}`) })
	r.run(7, "adopt db")
	r.run(3, "adopt db --yes", "Would break web (web.service on a)", "~+ intention")
	r.wantStage(catalog.StageSeen)

	r.edit(func() { r.after = traffic("web", flow.Counts{Sessions: 9, Errors: 9}) })
	r.run(0, "adopt db --to enforced --yes --force")

	// A caller that the mesh already denies doesn't get an intention by trying.
	r.run(0, "intention delete * db")
	r.run(0, "adopt db --to enforced --yes")
	r.run(4, "intention get web db")
}

func TestClosingWaitsForOpenConnections(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.edit(func() { r.discovery.Calls[0].Open = 2 })

	r.run(3, "adopt db --to closed --yes --timeout 0s", "2 direct connections", "reload or restart web.service on a")

	r.when("Waiting up to 10m", func() { r.interrupt() })
	r.run(130, "adopt db", "db is still enforced", "To continue: meshctl adopt db --to closed")
	r.wantStage(catalog.StageEnforced)

	r.edit(func() {
		r.discovery.Hosts[0].Unknown, r.discovery.Calls[0].Source = "silent", client.DirectEndpoint{Node: "a"}
	})
	r.run(3, "adopt db", "node a is not responding", "~Would break", "~--keep-open")
	r.edit(func() { r.discovery.Hosts[0].Unknown, r.discovery.Calls[0].Source = "", endpoint("web", "a") })

	r.when("Waiting up to", func() { r.edit(func() { r.discovery.Calls[0].Open = 0 }) })
	r.run(0, "adopt db", "db is closed")
}

func TestSlowHostIsAskedAgain(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.edit(func() { r.missedQueries = 7 })

	r.run(0, "adopt db --to closed --yes", "db is closed", "~not responding")

	r.edit(func() {
		if r.missedQueries > 0 {
			t.Error("the step was confirmed before its host responded")
		}
	})
}

func TestRollback(t *testing.T) {
	t.Parallel()

	failing := traffic("web", flow.Counts{Sessions: 9, Errors: 9})
	serverErrors := traffic("web", flow.Counts{Requests: 9, Errors: 9})
	silent := traffic("web", flow.Counts{Sessions: 9})
	during := func(action func(*rig)) func(*rig) {
		return func(r *rig) { r.when("✓ db is", func() { action(r) }) }
	}

	for _, tc := range []struct {
		name       string
		from, want catalog.Stage
		after      []flow.Flow
		prepare    func(*rig)
		code       int
	}{
		{"connections fail", "seen", "seen", failing, nil, 3},
		{"connections hang", "seen", "seen", nil, func(r *rig) { r.attempts = failing }, 3},
		{"retries succeed", "seen", "routed", silent, func(r *rig) { r.attempts = failing }, 0},
		{"one stray failure", "seen", "routed", traffic("web", flow.Counts{Sessions: 9, Errors: 1}), nil, 0},
		{"unknown caller", "seen", "routed", traffic("other", flow.Counts{Sessions: 9, Errors: 9}), nil, 0},
		{"down before", "seen", "routed", failing, func(r *rig) { r.health = "critical" }, 0},
		{"failing before", "routed", "enforced", failing, func(r *rig) { r.before = failing }, 0},
		{"failing before with a pool", "routed", "enforced", failing, func(r *rig) { r.before, r.discovery.Calls[0].Open = failing, 1 }, 0},
		{"5xx without a baseline", "seen", "routed", serverErrors, nil, 3},
		{"5xx from a proxy", "seen", "seen", serverErrors, func(r *rig) { r.failures = []flow.Record{{Verdict: flow.Failed, Cause: "refused"}} }, 3},
		{"new 5xx", "routed", "routed", serverErrors, func(r *rig) { r.before = traffic("web", flow.Counts{Requests: 9}) }, 3},
		{"retry after a rollback", "seen", "routed", silent, func(r *rig) { r.before = failing }, 0},
		{"probe", "seen", "routed", silent, nil, 0},
		{"pool turned away", "seen", "seen", silent, func(r *rig) { r.discovery.Calls[0].Open = 1 }, 3},
		{"interrupted", "seen", "routed", failing, during(func(r *rig) { r.interrupt() }), 130},
		{"refused directly", "enforced", "enforced", nil, during(func(r *rig) {
			r.edit(func() {
				r.discovery.Calls[0].Connections += 5
				r.discovery.Calls[0].Refused = 5
			})
		}), 3},
		{"another process refused", "enforced", "closed", nil, during(func(r *rig) {
			r.edit(func() { r.discovery.Calls[0].Refused = 5 })
		}), 0},
		{"denied meanwhile", "seen", "routed", failing, during(func(r *rig) {
			r.put(client.KindIntention, `{"source": "web", "destination": "db", "action": "deny"}`)
		}), 0},
		{"changed meanwhile", "seen", "enforced", failing, during(func(r *rig) {
			r.put(client.KindAdoption, `{"name": "db", "stage": "enforced"}`)
		}), 7},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			r := newRig(t)
			r.run(0, "adopt db --yes --to "+string(tc.from))

			r.edit(func() {
				r.after = tc.after
				if tc.prepare != nil {
					tc.prepare(r)
				}
			})
			r.run(tc.code, "adopt db --yes")
			r.wantStage(tc.want)

			// The server writes its audit log in the background.
			check.Eventually(t, "the audit log shows whether the step was rolled back", func() bool {
				log := check.Must(r.api.Audit(t.Context(), client.AuditQuery{Outcome: client.AuditAllowed}))
				audited := slices.ContainsFunc(log.Records, func(record client.AuditRecord) bool {
					return strings.HasPrefix(record.Detail, "rollback of revision ")
				})

				return audited == (tc.from == tc.want)
			})
		})
	}
}

func TestRollbackOfANewCallerRemovesOnlyItsIntention(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.run(0, "adopt db --to routed --yes")

	r.addCall(endpoint("cron", "a"))
	r.edit(func() { r.after = traffic("cron", flow.Counts{Sessions: 1, Errors: 1}) })

	r.run(3, "adopt db --to closed --yes", "rolled back")
	r.run(4, "intention get cron db")
	r.run(0, "intention get web db")
	r.wantStage(catalog.StageRouted)
}
