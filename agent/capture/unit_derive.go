package capture

import (
	"context"
	"fmt"
	"hash/crc64"
	"os"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

// unitSetLife is the longest time between reloads. They clear the IDs of jobs that ran too briefly for the agent to notice.
const unitSetLife = 24 * time.Hour

// UnitRules is the part of the host's Rules that only exact units need.
type UnitRules struct {
	// SharedUsers identify one service, and also run another service's exact unit.
	SharedUsers []uint32 `json:"shared_users,omitempty"`
	// Digest changes whenever the sets of cgroups must be reloaded.
	Digest uint64 `json:"-"`
}

// refreshUnits updates the facts about all exact units at once.
func (d *derivation) refreshUnits(ctx context.Context) {
	var names []string
	for _, s := range d.Services.Services {
		name := s.Definition.Workload.ExactUnit
		if name != "" && !slices.Contains(names, name) {
			names = append(names, name)
		}
	}

	d.facts.exact.refresh(ctx, names)
}

// captureUnit adds the caller of an exact unit, running or not, so that its port and listener are ready when it starts.
func (d *derivation) captureUnit(ctx context.Context, s source.Service, caller Caller) error {
	name := s.Definition.Workload.ExactUnit
	u := d.facts.exact.byName[name]

	err := d.facts.lacks(ctx, &d.facts.exact.support, probeUnits)
	if err == nil {
		err = d.facts.checkCgroupLevels(ctx)
	}

	if err != nil {
		if !d.facts.failed(u.userErr) && d.checkUnit(name, u) == nil {
			d.addUnmatched(s.Network, caller, u.uid)
		}

		return err
	}
	if s.Network.Name() != "" {
		return fmt.Errorf("exact_unit does not apply to %s, which has its own network namespace", s.Origin)
	}
	if err := d.checkUnit(name, u); err != nil {
		return err
	}

	if u.hookProblem != "" && !s.Drain {
		d.problem(caller.Service, "%s is not captured for about a second after each start: unit %s %s", caller.Service.Short(), name, u.hookProblem)
	}

	caller.Who = "unit " + name
	caller.Match = Match{Unit: true, Cgroup: u.cgroup}
	d.add(s.Network, caller)

	return nil
}

// checkUnit returns why a unit can't be a caller, or nil.
func (d *derivation) checkUnit(name string, u *exactUnit) error {
	host := d.networks[""]

	switch {
	case u.unusable != "":
		return fmt.Errorf("unit %s %s", name, u.unusable)
	case u.cgroup == d.facts.exact.ownCgroup:
		return fmt.Errorf("unit %s runs the agent: use the application's unit", name)
	case u.uid != 0 && slices.Contains(host.Trusted, u.uid):
		return fmt.Errorf("unit %s runs as %s, which is reserved for mesh processes: change its User=", name, u.user)
	case u.uidKnown && slices.Contains(host.ExcludedUsers, u.uid):
		return fmt.Errorf("the user of unit %s is in capture.exclude_users", name)
	default:
		return nil
	}
}

// settleUnits completes the host's UnitRules once its callers are known.
func (d *derivation) settleUnits() {
	host := d.networks[""]

	cgroups := host.unitCgroups()
	if len(cgroups) == 0 {
		return
	}

	if !hookInstalled() {
		d.report(Problem{Text: "exact units are not captured for about a second after each start: " +
			"their hook needs the meshctl program in /usr/local/bin or /usr/bin"})
	}

	for _, c := range host.Callers {
		if c.Cgroup != "" || !d.sharesUserWithUnit(c.User) {
			continue
		}

		host.Units.SharedUsers = append(host.Units.SharedUsers, c.User)
		if !d.hasDaemon(c.Service) {
			continue // an administrator's commands have no unit to name, and login sessions are in a known slice
		}

		d.report(Problem{Service: c.Service, Harmless: true, Text: fmt.Sprintf(
			"%s may share %s with an exact unit, so its first connections after a start wait for the agent: identify it with exact_unit too",
			c.Service.Short(), c.Who)})
	}

	ids := host.otherCgroupIDs()
	for _, u := range d.facts.exact.byName {
		ids = append(ids, u.cgroupID)
	}
	slices.Sort(ids)

	summary := fmt.Append(nil, ids, d.facts.exact.boot, int64(uptime()/unitSetLife))
	host.Units.Digest = crc64.Checksum(summary, crc64.MakeTable(crc64.ECMA))
}

// hasDaemon reports whether a service has a port or names a unit, instead of only giving a user an identity.
func (d *derivation) hasDaemon(service catalog.Name) bool {
	return slices.ContainsFunc(d.Services.Definitions, func(def catalog.Definition) bool {
		return def.Ref() == service && (def.Workload.Unit != "" || len(def.WithDefaults().Ports) > 0)
	})
}

func (d *derivation) sharesUserWithUnit(uid uint32) bool {
	for _, u := range d.facts.exact.byName {
		if u.mayRunAs(uid) {
			return true
		}
	}

	return false
}

// hookInstalled reports whether systemd can find the hook's program. It treats a missing one as a success.
func hookInstalled() bool {
	return slices.ContainsFunc(hookPrograms(), func(program string) bool {
		_, err := os.Lstat(program) // the agent's sandbox may hide a link's target
		return err == nil
	})
}
