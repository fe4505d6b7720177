package capture

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"

	"github.com/meshd/meshd/agent/netns"
)

const (
	// machineRootCgroup is the ID of the root of the whole machine's cgroup v2 hierarchy.
	machineRootCgroup = 1
	levelProbeTable   = "meshd_probe"
)

var errCgroupLevels = errors.New("this host is a container, and its kernel's nftables cannot match cgroups inside a cgroup namespace: " +
	"upgrade the kernel (Linux 6.12 can), or identify the service by its user")

// probeCgroups checks whether rules can match a socket's cgroup. If they can't, one such rule keeps the whole table from loading.
func probeCgroups(ctx context.Context) error { return probeRule(ctx, "", cgroupProbe) }

// checkCgroupLevels returns errCgroupLevels if rules for cgroups would load, but match the wrong ones. Without Linux commit
// 7f3287db6543, levels count from the machine's root, even if the agent sees only a part of the hierarchy.
func (f *facts) checkCgroupLevels(ctx context.Context) error {
	if f.levelTable == nil {
		return nil
	}

	if f.levels.lacking != nil {
		return f.levels.lacking // only a reboot can change it
	}

	return f.lacks(ctx, &f.levels, func(ctx context.Context) error {
		// Every cgroup but the machine's root has this file.
		if _, err := os.Stat(cgroupFolder("/cgroup.type")); errors.Is(err, fs.ErrNotExist) {
			return nil
		}

		return probeCgroupLevels(ctx, f.levelTable)
	})
}

// probeCgroupLevels sends a packet through a temporary table, and returns errCgroupLevels if its level 0 is the machine's root.
func probeCgroupLevels(ctx context.Context, t *AuxiliaryTable) error {
	defer t.Remove() //nolint:errcheck // it only counts packets, and the next probe replaces it

	t.loading.Lock()
	defer t.loading.Unlock()

	rule := fmt.Sprintf(`%s == %d counter name "machine"`, cgroupHash(0, 1), scaledHash(machineRootCgroup, 1))

	err := t.replace(ctx, "counter machine {}\nchain levels {\ntype filter hook output priority -450\n"+rule+"\n}\n")
	if err != nil && !IsTransient(err) && lacksFeature(ctx, cgroupHash(0, 1)+" == 0") {
		return nil // without hashes, cgroups are matched by path, and no hook can record the wrong one
	}

	if err == nil {
		err = sendUnitToken(unitToken{})
	}

	var counts map[string]uint64
	if err == nil {
		counts, err = counters(ctx, t.name)
	}

	switch {
	case err != nil:
		return fmt.Errorf("the test of cgroup matching %w: %w", errUnfinished, err)
	case counts["machine"] > 0:
		return errCgroupLevels
	default:
		return nil
	}
}

// addUnmatched handles a caller whose cgroup the rules can't match. Its calls look like those of its whole user, so settle must not
// let that user identify another service.
func (d *derivation) addUnmatched(n netns.Namespace, c Caller, uid uint32) {
	if uid != 0 {
		d.unmatched[n.Name()] = append(d.unmatched[n.Name()], Caller{Service: c.Service, Match: Match{User: uid}})
	}

	d.refuseEgress(n, c, uid)
}

// refuseEgress handles a caller whose cgroup the rules can't match. Its egress ports must not stay open, so they are refused for its
// whole user. That isn't possible for root or an unknown user, whose uid is 0.
func (d *derivation) refuseEgress(n netns.Namespace, c Caller, uid uint32) {
	if len(c.EgressPorts) == 0 {
		return
	}

	if uid == 0 {
		d.problem(c.Service, "the egress_ports of %s are not enforced, because it is not captured: "+
			"run it as a dedicated user, and set workload.user", c.Service.Short())

		return
	}

	c.Match = Match{User: uid}
	rules := d.network(n)
	rules.Refused = append(rules.Refused, c)
}

// dropUnsupportedCgroups keeps saved rules loadable after a boot into an older kernel. The agent reports the affected services.
func (r *Rules) dropUnsupportedCgroups(ctx context.Context) {
	var f facts
	unsupported := func(c Caller) bool { return c.Cgroup != "" && f.lacks(ctx, &f.cgroups, probeCgroups) != nil }

	r.Callers = slices.DeleteFunc(r.Callers, unsupported)
	r.Refused = slices.DeleteFunc(r.Refused, unsupported)

	if f.cgroups.lacking != nil {
		r.Units = UnitRules{}
	}
}
