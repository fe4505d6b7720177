package capture

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/netns"
)

// network is what the kernel is known to have in one network namespace.
type network struct {
	rules      *Rules // as last loaded
	current    bool   // by this process, and for the present state of the trial
	listing    string // as nft showed them then; empty if that is not known
	generation uint32
	oneWay     bool
	next       time.Time // of the next look
	err        error
}

// enter runs f in a network.
func enter(n netns.Namespace, f func() error) error {
	_, err := netns.In(n, func() (struct{}, error) { return struct{}{}, f() })
	return err
}

// keep makes the kernel have the rules, and reports whether another program had changed them.
// While nothing changes, it starts no process.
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
		if n.generation = before; want.routed() {
			return false, nil
		}
		return false, want.addRoutes()
	}
	if err := n.moveRoutes(want); err != nil {
		return false, err
	}
	begin := dropTable
	if intact && trial == 0 {
		begin = emptyTable
	}
	if err := n.load(ctx, begin, want.living(), trial); err != nil {
		return false, err
	}
	n.rules, n.current, n.listing = want, true, listing(ctx)
	if n.generation, err = generation(); n.generation != before+1 {
		n.listing = "" // it may show the work of another program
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

// moveRoutes makes room for the routes of other ranges.
func (n *network) moveRoutes(want *Rules) error {
	if want.routesLike(n.rules) {
		return nil
	}
	if err := want.checkRanges(); err != nil {
		return err
	}
	return removeRoutes()
}

// living returns the rules without the control groups that have ended: nft would refuse all for one.
func (r Rules) living() Rules {
	ended := func(c Caller) bool { return c.Cgroup != "" && cgroupID(c.Cgroup) != c.CgroupID }
	r.Callers, r.Refused = slices.DeleteFunc(slices.Clone(r.Callers), ended), slices.DeleteFunc(slices.Clone(r.Refused), ended)
	return r
}

// clean removes all that capture has put into a network.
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
