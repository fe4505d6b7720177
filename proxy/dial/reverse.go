package dial

import (
	"context"
	"net/netip"
	"slices"
	"time"
)

const (
	// formerTime is how long an address still identifies a name after it was last seen in DNS. Applications cache results, and many
	// providers return only part of their pool each time.
	formerTime = 5 * time.Minute
	maxFormer  = 4 * maxAddresses
	// extraLookups is how often names are resolved again for an unknown address.
	extraLookups = 3
)

// formerAddress is an address that was in an earlier result for a host, but not in the latest.
type formerAddress struct {
	netip.Addr
	seen time.Time
}

// remember keeps the addresses that found is about to replace.
func (h *host) remember(found []netip.Addr) {
	for _, a := range h.addresses {
		h.former = append(h.former, formerAddress{a, h.answered})
	}
	h.former = slices.DeleteFunc(h.former, func(f formerAddress) bool { return slices.Contains(found, f.Addr) })
	h.former = slices.Delete(h.former, 0, max(len(h.former)-maxFormer, 0))
}

// NamesOf returns the indexes of the names that resolve to an address or, if there are none, of the names that recently did.
// It blocks for at most HostTimeout.
func (d *Dialer) NamesOf(ctx context.Context, address netip.Addr, names []string) []int {
	ctx, cancel := context.WithTimeout(ctx, HostTimeout)
	defer cancel()
	d.mu.Lock()
	defer d.mu.Unlock()
	hosts, maxAge, pause := make([]*host, len(names)), freshTime, retryTime
	for round := 0; round <= extraLookups && ctx.Err() == nil; round++ {
		for i, name := range names {
			hosts[i] = d.refresh(name, maxAge, pause) //nolint:contextcheck // the next caller needs the answer, too
		}
		var current, former []int
		for i, h := range hosts {
			if h.err == nil || round > 0 { // one broken name must not delay connections to the others
				d.await(ctx, h)
			}
			if slices.Contains(h.addresses, address) {
				current = append(current, i)
			} else if slices.ContainsFunc(h.former, func(f formerAddress) bool { return f.Addr == address && time.Since(f.seen) < formerTime }) {
				former = append(former, i)
			}
		}
		switch {
		case len(current) > 0:
			return current
		case len(former) > 0 && round > 0: // no other name has just taken over the address
			return former
		}
		maxAge, pause = 0, 0
	}
	return nil
}
