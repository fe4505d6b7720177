package capture

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/netns"
)

// network is the kernel's last known state in one network namespace.
type network struct {
	rules       *Rules // as last loaded
	current     bool   // loaded by this process, for the trial's current state
	listing     string // nft's listing after loading; empty if unknown
	generation  uint32
	oneWay      bool
	noHold      bool
	cgroupPaths bool
	hooks       unitHooks
	conflicts   ruleConflicts
	standby     *standby  // nil in a process that only loads the rules and exits
	next        time.Time // time of the next check
	err         error
}

// keepWithStandby is keep for the agent, which also maintains the standby table.
func (n *network) keepWithStandby(ctx context.Context, want *Rules, trial time.Duration) (repaired bool, err error) {
	if IsTransient(n.err) {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, retryTimeout)
		defer cancel()
	}

	changed := !n.current || n.rules != want

	repaired, err = n.keep(ctx, want, trial)
	if !n.current {
		return repaired, err
	}

	n.conflicts.refresh(n.rules)

	if changed && n.rules == want {
		n.standby.invalidate()
	}

	var verified uint32
	if n.listing != "" {
		verified = n.generation
	}

	if n.standby.due() {
		_, resume, _ := n.hooks.pause(ctx, n.rules) // load has recorded any error
		defer resume()
	}

	n.standby.sync(ctx, verified)

	return repaired, err
}

// releaseContainer deletes a container's standby table, whose socket would keep the network namespace alive.
func (n *network) releaseContainer() {
	_ = n.standby.release() // only the host's can fail
	n.standby.invalidate()  // in case the network is used again
}

// checkInterval returns the wait before the next check of a container's network.
func (n *network) checkInterval() time.Duration {
	if n.standby.outdated() && n.standby.err == nil {
		return retryInterval
	}

	return containerInterval
}

// reloadGaps describes the harm that a firewall reload can do in the network.
func (n *network) reloadGaps(where string) (gaps []string) {
	if n.standby.err != nil {
		gaps = append(gaps, n.standby.gap(where))
	}

	if n.cgroupPaths {
		gaps = append(gaps, "a firewall reload fails if its saved ruleset includes the meshd tables of "+where+
			" and a captured container has stopped since: the kernel lacks the nft_hash module")
	}

	return gaps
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
		listed, err := listing(ctx)
		intact = listed == n.listing
		repaired = !intact && !IsTransient(err) // if in doubt, reload without blaming another process
	}
	if intact && n.rules == want {
		n.generation = before
		return false, errors.Join(want.addRoutes(), want.keepMarkSetting(want))
	}
	moved := !want.routesLike(n.rules)
	if moved {
		if err := want.checkRanges(); err != nil {
			return false, err
		}
	}
	settingErr := want.keepMarkSetting(n.rules) // the other rules must load regardless
	begin := dropTable
	if intact && trial == 0 {
		begin = emptyTable
	}
	if err := n.load(ctx, begin, want.withLiveCgroups(), trial); err != nil {
		if n.current { // the last rules are still in effect, and need their routes
			err = errors.Join(err, n.rules.addRoutes())
		}
		return false, err
	}
	if moved {
		if err := removeRoutes(); err != nil {
			return false, err
		}
	}
	routesErr := want.addRoutes() // before the listing, which can be slow
	n.rules, n.current = want, true
	n.listing, _ = listing(ctx) // without one, the next check reloads the rules
	if n.generation, err = generation(); n.generation != before+1 {
		n.listing = "" // it may include another process's changes
	}
	return repaired, errors.Join(err, settingErr, routesErr)
}

func (n *network) load(ctx context.Context, begin string, r Rules, trial time.Duration) error {
	key, resume, keyErr := n.hooks.pause(ctx, &r)
	defer resume()

	n.hooks.err = keyErr

	for {
		_, err := nft(ctx, begin+r.Script(trial)+r.unitContents(key))

		switch {
		case err != nil && begin == emptyTable && !hasTable(tableName):
			begin = dropTable
		case IsTransient(err):
			return err
		case err != nil && !r.OneWay && lacksFeature(ctx, portRewriteProbe):
			r.OneWay = true
		case err != nil && !r.CgroupPaths && lacksFeature(ctx, hashProbe):
			r.CgroupPaths = true
		case err != nil && r.admitsResent() && lacksFeature(ctx, holdProbe):
			r.NoHold = true
		default:
			n.noHold = r.NoHold
			n.oneWay, n.cgroupPaths = r.OneWay, r.CgroupPaths && err == nil
			return err
		}
	}
}

// withLiveCgroups returns the rules without cgroups that no longer exist. A single missing path would make nft reject all rules.
func (r Rules) withLiveCgroups() Rules {
	ended := func(c Caller) bool { return c.Cgroup != "" && !c.Unit && cgroupID(c.Cgroup) != c.CgroupID }
	r.Callers, r.Refused = slices.DeleteFunc(slices.Clone(r.Callers), ended), slices.DeleteFunc(slices.Clone(r.Refused), ended)
	return r
}

// clean removes everything that capture added to a network.
func clean(n netns.Namespace) error {
	err := enter(n, func() error {
		if _, err := generation(); err != nil {
			return err
		}
		deleteSavedStandby()
		return withoutMarkedSockets(func() error {
			routes := removeRoutes()
			return errors.Join(routes, removeTable())
		})
	})
	if errors.Is(err, netns.ErrGone) {
		return nil
	}
	return err
}
