package rollout

import (
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/state"
)

const (
	// heldAlert is how long a rollout may be on hold before an alert is raised.
	heldAlert = time.Minute
	// returnedAlert is how long the alert for an automatic rollback lasts.
	returnedAlert = time.Hour
)

// Alerts returns alerts for rollouts that need attention and for running fault drills.
func Alerts(s *state.Snapshot, now time.Time) (all []client.Alert) {
	add := func(service catalog.Name, a client.Alert) {
		a.ID, a.Service, a.Severity = a.Code+"/"+service.String(), service.String(), client.FactWarn
		a.Command = shell.Command(a.Command, service.Short())
		all = append(all, a)
	}
	for service, rec := range state.Progresses.All(s) {
		p := rec.Value
		if version, command := explain.OnlyRetired(s, service); command != "" {
			all = append(all, client.Alert{
				ID: "rollout_retired/" + service.String(), Code: "rollout_retired", Service: service.String(), Severity: client.FactFail,
				Summary: fmt.Sprintf("only a retired version of %s is healthy, and it receives no calls", service.Short()),
				Cause:   fmt.Sprintf("a rollout retired %s, and no other version has a healthy instance", version),
				Remedy:  "restore the current version, or send the calls to the retired one", Command: command,
			})
		}

		about := fmt.Sprintf("the rollout of %s to %s", service.Short(), p.To)
		switch age := now.Sub(p.Since); {
		case p.State == traffic.Held && age >= heldAlert:
			add(service, client.Alert{
				Code: "rollout_held", Summary: fmt.Sprintf("%s is on hold at %v%%", about, p.Percent), Cause: p.Reason, Since: p.Since,
				Remedy: "fix the cause, or promote or undo the rollout", Command: "meshctl rollout status %s",
			})
		case p.State == traffic.Returned && age < returnedAlert && len(p.Log) > 0 && p.Log[len(p.Log)-1].By == "":
			add(service, client.Alert{
				Code: "rollout_returned", Summary: about + " was rolled back", Cause: p.Reason, Since: p.Since,
				Remedy: "fix the new version and resume the rollout, or roll out a different version", Command: "meshctl rollout status %s",
			})
		case p.State.Over():
			if serving, unknown := idleness(p, Instances(s, service)); unknown > serving {
				summary := about + " leaves the instances of other versions idle"
				if serving == 0 {
					summary = about + " has no healthy instance, so traffic goes to other versions"
				}

				add(service, client.Alert{
					Code: "rollout_outdated", Summary: summary,
					Cause:  fmt.Sprintf("a version was deployed without a rollout (instances: %d in the rollout, %d of other versions)", serving, unknown),
					Remedy: "roll out that version, or delete the rollout", Command: "meshctl rollout status %s",
				})
			}
		}
	}
	for service, rec := range state.Drills.All(s) {
		if running(rec.Value, now) {
			d := rec.Value[0]
			add(service, client.Alert{
				Code: "drill", Summary: fmt.Sprintf("a fault drill is injecting %q into calls to %s", d.Fault, service.Short()), Cause: d.By + " started it", Since: d.Begun,
				Remedy: "wait until " + d.End.Format(time.RFC3339) + ", or stop it", Command: "meshctl drill stop %s",
			})
		}
	}
	return all
}

// idleness counts the instances that receive traffic after a rollout, and the instances of versions that the rollout doesn't know.
func idleness(p state.Progress, instances []Instance) (serving, idle int) {
	s, serves := Observation{Instances: instances}, p.IsOld
	if p.State == traffic.Done {
		serves = p.To.Has
	}
	return s.census(serves).healthy, s.census(func(meta map[string]string) bool {
		return !p.To.Has(meta) && !p.IsOld(meta) && !p.IsRetired(meta) &&
			!slices.ContainsFunc(p.Past, func(v traffic.Version) bool { return v.Has(meta) })
	}).healthy
}

// OnlyTCP reports whether a service has ports and all of them are declared as tcp.
func OnlyTCP(s catalog.Service) bool {
	return len(s.Ports) > 0 && !slices.ContainsFunc(s.Ports, func(p catalog.ServicePort) bool { return !p.Protocol.Opaque() })
}

// Review checks a newly written rollout against its service.
func (m *Machine) Review(specs traffic.Specs, instances []Instance) traffic.Findings {
	var wrong, odd catalog.Problems
	for i, text := range m.Spec.Guards {
		if g, _ := traffic.ParseGuard(text); g.Quantile > 0 && OnlyTCP(specs.Service) {
			wrong.Add(fmt.Sprintf("guards[%d]", i), "the service is declared as tcp, and latency is not measured for connections: remove %q", text)
		} else if g.ClientErrors && OnlyTCP(specs.Service) {
			wrong.Add(fmt.Sprintf("guards[%d]", i), "the service is declared as tcp, and connections have no status code: remove %q", text)
		}
	}
	for i, name := range m.Except {
		if !slices.ContainsFunc(specs.Route.Rules, func(r traffic.Rule) bool { return r.Name == name }) {
			wrong.Add(fmt.Sprintf("except[%d]", i), "the route has no rule named %q", name)
		}
	}
	specs.Shift = &m.Shift
	for _, i := range specs.Unpinned() {
		odd.Add("except", "rule %d of the route (%s) will also shift to %s; to exclude the rule, name it and list the name here", i+1, &specs.Route.Rules[i], m.To)
	}
	// A rollout that is done needs no guards, and one that release 0.7.0 started keeps its rules until it restarts.
	if m.State == traffic.Returned || m.MustSeeErrors && m.State != traffic.Done {
		if problem := m.blindPorts(specs.Service.Ports); problem != "" {
			wrong.Add("guards", "%s", problem)
		}
	}
	if m.State == traffic.Returned {
		odd.Add("to", "%s", m.StaysReturned())
	}
	if m.State == traffic.Waiting && len(instances) > 0 {
		var have []string
		for _, i := range instances {
			have = append(have, versionOf(i.Meta, m.To).String())
		}
		slices.Sort(have)
		odd.Add("to", "no healthy instance has %s (registered: %s); the rollout waits %s for one", m.To, someOf(slices.Compact(have)), m.Spec.ReadyWithin)
	}
	return traffic.Findings{Errors: catalog.FieldErrors(wrong.Err()), Warnings: catalog.FieldErrors(odd.Err())}
}

// StaysReturned returns the warning for a user who reapplies a rollout that was rolled back.
func (m *Machine) StaysReturned() string {
	return fmt.Sprintf("the rollout to %s was rolled back and will not restart automatically; to restart it, run: %s",
		m.To, shell.Command("meshctl rollout resume %s", m.Spec.Ref().Short()))
}
