package state

import (
	"bytes"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/shell"
)

// outdatedHosts lists the nodes whose proxy processes lack a feature level that their agent supports, grouped by remedy.
type outdatedHosts struct {
	// draining have old processes, and active have a process that was never restarted after an upgrade.
	draining, active []string
	// unreachable can't confirm that the processes in their last report have exited.
	unreachable []string
}

// proxiesBelow returns the hosts with a proxy process that doesn't support a feature level, except those that have left.
func (s *Snapshot) proxiesBelow(level int) (hosts outdatedHosts) {
	for name, node := range NodeStatuses.All(s) {
		if node.Value.FeatureLevel < level || node.Value.LowestLevel() >= level {
			continue
		}

		lease, member := Leases.Get(s, name)
		if !member {
			continue
		}

		isActive := func(p catalog.OldProxy) bool { return p.Active && p.FeatureLevel < level }
		switch {
		case lease.Value.Lost:
			hosts.unreachable = append(hosts.unreachable, name)
		case slices.ContainsFunc(node.Value.OldProxies, isActive):
			hosts.active = append(hosts.active, name)
		default:
			hosts.draining = append(hosts.draining, name)
		}
	}

	return hosts
}

// obstacles describes each group of hosts, with its remedy.
func (h outdatedHosts) obstacles() (all []string) {
	if len(h.draining) > 0 {
		command := "meshctl proxy close-old --all --wait"
		if len(h.draining) == 1 {
			command = shell.Command("meshctl proxy close-old --node %s --wait", h.draining[0])
		}
		all = append(all, fmt.Sprintf("old proxy processes on %s (to close their sessions, run %s)", abbreviate(h.draining), command))
	}

	if len(h.active) > 0 {
		all = append(all, fmt.Sprintf("outdated active proxies on %s (on each host, run meshctl proxy restart)", abbreviate(h.active)))
	}

	if len(h.unreachable) > 0 {
		all = append(all, fmt.Sprintf("old proxy processes last seen on unreachable %s (start the agent, or if the host is gone, run %s)",
			abbreviate(h.unreachable), shell.Command("meshctl delete node %s", h.unreachable[0])))
	}

	return all
}

// needProxies requires every proxy process to support a feature level. Otherwise, the process could reject its next plan, and
// would then have to close its sessions. During Batch, the error is postponed.
func (tx *Tx) needProxies(need int, what string) error {
	obstacles := tx.base.proxiesBelow(need).obstacles()
	if len(obstacles) == 0 {
		return nil
	}

	err := fmt.Errorf("%w: %s needs feature level %d, which these don't support: %s", ErrFeatureLevel, what, need, strings.Join(obstacles, "; "))
	if tx.postponed == nil {
		return err
	}

	*tx.postponed = err

	return nil
}

// Batch runs fn, which makes an operator's changes. Old proxy processes can reject those changes only as a whole, and never if they
// withdraw access: enforcement outranks keeping a session. Such an error wraps ErrFeatureLevel.
func (tx *Tx) Batch(fn func() error) error {
	var rejection error

	tx.postponed = &rejection
	defer func() { tx.postponed = nil }()

	if err := fn(); err != nil {
		return err
	}
	if rejection == nil || tx.withdrawsAccess() {
		return nil
	}

	return rejection
}

// withdrawsAccess reports whether the pending writes to intentions may deny a call that is allowed now.
func (tx *Tx) withdrawsAccess() bool {
	for _, path := range tx.tables[Intentions.Kind()].keys {
		before, existed := tx.base.lookup(path).(*intentionEntry)
		after, exists := tx.writes[path].entry.(*intentionEntry)

		switch {
		case existed && exists && bytes.Equal(before.Raw, after.Raw):
		case exists && len(after.Value.Temporary) > 0: // it grants access, even if a deny follows
		case exists && hasDeny(after.Value):
			return true
		case !existed || allowsNothing(&before.Value):
		case !exists || !sameConditions(before.Value, after.Value):
			return true
		}
	}

	return false
}

func hasDeny(i intentions.Intention) bool {
	isDeny := func(r intentions.Rule) bool { return r.Action == intentions.Deny }

	return i.Action == intentions.Deny || slices.ContainsFunc(i.Rules, isDeny)
}

func sameConditions(a, b intentions.Intention) bool {
	a.Reason, b.Reason = "", ""

	return reflect.DeepEqual(a, b)
}
