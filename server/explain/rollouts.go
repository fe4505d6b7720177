package explain

import (
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/availability"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// addOverlays describes the rollouts and fault drills that affect a request's targets.
func (e *explanation) addOverlays(r *routing, shares []traffic.Share) {
	told := map[catalog.Name]bool{}
	for _, share := range shares {
		service := r.Targets[share.Target].Service
		if told[service] || r.Targets[share.Target].Peer != "" {
			continue
		}
		told[service] = true
		if rec, ok := state.Progresses.Get(e.State, service); ok && rec.Err == nil && e.mayCall(service) {
			p, mark := rec.Value, client.FactOK
			if p.State == traffic.Held || p.State == traffic.Returned {
				mark = client.FactWarn
			}
			e.fact(mark, "rollout of %s from %s to %s: %s, %v%% → %s", service.Short(), p.Old(), p.To, p.State, p.Percent, shell.Command("meshctl rollout status %s", service.Short()))

			if version, command := OnlyRetired(e.State, service); command != "" {
				e.fact(client.FactWarn, "only %s is healthy, but a rollout retired it; to send it the calls → %s", version, command)
			}
		}
		if d := share.Drill; d != nil && e.Now.Before(d.End) && e.servesHTTP() {
			e.fact(client.FactWarn, "a fault drill is injecting %q until %s → %s", d.Fault, d.End.Format(time.RFC3339), shell.Command("meshctl drill stop %s", service.Short()))
		}
	}
}

// OnlyRetired returns a retired version with healthy instances, and the command that sends traffic to it. The command is ""
// if there is no such version, or if the service has a healthy instance that isn't retired.
func OnlyRetired(s *state.Snapshot, service catalog.Name) (version traffic.Version, command string) {
	rec, _ := state.Shifts.Get(s, service)
	shift := rec.Value.Shift
	if len(shift.Retired) == 0 {
		return nil, ""
	}

	latest := -1
	for key, instance := range s.InstancesOf(service) {
		if len(instance.Value.Ports) == 0 || !availability.StateOf(InstanceStatus(s, key)).Routable() {
			continue
		}

		meta := instance.Value.Meta
		if !shift.IsRetired(meta) {
			return nil, ""
		}

		latest = max(latest, slices.IndexFunc(shift.Retired, func(v traffic.Version) bool { return v.Has(meta) }))
	}

	if latest < 0 {
		return nil, ""
	}

	switch version = shift.Retired[latest]; {
	case version.Equal(shift.To):
		return version, shell.Command("meshctl rollout resume %s --to %s", service.Short(), shift.To.String())
	case rec.Value.State == traffic.Done && shift.IsOld(version):
		return version, shell.Command("meshctl rollout rollback %s --to %s", service.Short(), shift.To.String())
	default:
		return version, shell.Command("meshctl rollout start %s --to %s", service.Short(), version.String())
	}
}

// subsetText returns the description of a subset, to append to a service name.
func subsetText(subset string) string {
	name, version, shifted := strings.Cut(subset, "@")
	switch {
	case subset == "", subset == traffic.UndefinedSubset:
		return ""
	case !shifted:
		return " subset " + name
	case name == "":
		return ", " + version + " version"
	default:
		return ", " + version + " version for subset " + name
	}
}
