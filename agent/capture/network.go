package capture

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/netns"
)

// network is the kernel's last known state in one network namespace.
type network struct {
	rules      *Rules // as last loaded
	current    bool   // loaded by this process, for the trial's current state
	listing    string // nft's listing after loading; empty if unknown
	generation uint32
	oneWay     bool
	next       time.Time // time of the next check
	err        error
}

// enter runs f in a network.
func enter(n netns.Namespace, f func() error) error {
	_, err := netns.In(n, func() (struct{}, error) { return struct{}{}, f() })
	return err
}

// keep ensures that the kernel has the wanted rules, and reports whether another process had changed
// them. It doesn't run nft unless something has changed.
func (n *network) keep(ctx context.Context, want *Rules, trial time.Duration) (repaired bool, err error) {
	before, err := generation()
	if err != nil {
		return false, err
	}
	intact := n.current && n.listing != ""
	if intact && before != n.generation {
		intact = listing(ctx) == n.listing
		repaired = !intact
	}
	if intact && n.rules == want {
		n.generation = before
		return false, want.repairRoutes()
	}
	if err := n.moveRoutes(want); err != nil {
		return false, err
	}
	begin := dropTable
	if intact && trial == 0 {
		begin = emptyTable
	}
	if err := n.load(ctx, begin, want.withLiveCgroups(), trial); err != nil {
		return false, err
	}
	n.rules, n.current, n.listing = want, true, listing(ctx)
	if n.generation, err = generation(); n.generation != before+1 {
		n.listing = "" // it may include another process's changes
	}
	return repaired, errors.Join(err, want.addRoutes())
}

func (n *network) load(ctx context.Context, begin string, r Rules, trial time.Duration) error {
	_, err := nft(ctx, begin+r.Script(trial))
	if r.OneWay = err != nil && strings.Contains(err.Error(), "udp sport set"); r.OneWay { // nft quotes the rule that was refused
		_, err = nft(ctx, begin+r.Script(trial))
	}
	n.oneWay = r.OneWay
	return err
}

// moveRoutes removes the old routes if the ranges or exclusions have changed.
func (n *network) moveRoutes(want *Rules) error {
	if want.routesLike(n.rules) {
		return nil
	}
	if err := want.checkRanges(); err != nil {
		return err
	}
	return removeRoutes()
}

// withLiveCgroups returns the rules without cgroups that no longer exist. A single missing cgroup would make nft reject all rules.
func (r Rules) withLiveCgroups() Rules {
	ended := func(c Caller) bool { return c.Cgroup != "" && cgroupID(c.Cgroup) != c.CgroupID }
	r.Callers, r.Refused = slices.DeleteFunc(slices.Clone(r.Callers), ended), slices.DeleteFunc(slices.Clone(r.Refused), ended)
	return r
}

// clean removes everything that capture added to a network.
func clean(ctx context.Context, n netns.Namespace) error {
	err := enter(n, func() error {
		if _, err := generation(); err != nil {
			return err
		}
		routes := removeRoutes()
		_, err := nft(ctx, dropTable)
		return errors.Join(routes, err)
	})
	if errors.Is(err, netns.ErrGone) {
		return nil
	}
	return err
}
