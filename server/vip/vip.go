// Package vip assigns a virtual IP address to each service that has ports, to its subsets, and to imported services. An address is not
// reassigned until 72 hours after its last use. agent/dns/DESIGN.md explains how this survives a restore.
package vip

import (
	"context"
	"errors"
	"log/slog"
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/shape"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

const (
	// roundGap is the minimum time between rounds, each of which reads all services.
	roundGap   = 50 * time.Millisecond
	retryAfter = time.Second
	// sweepInterval is how often addresses whose hold has expired are freed.
	sweepInterval = 10 * time.Minute
)

var errConcurrentWrite = errors.New("the state was modified concurrently")

// allocator assigns addresses during one leadership term.
type allocator struct {
	state *state.State
	log   *slog.Logger
	known *ledger // includes every address that may have been written
	// selected is the result of selections in the last round.
	selected []state.AddressOwner
	without  int // number of services without an address
}

// Lead reconciles the addresses with the services until ctx is done. Only the leader runs it.
func Lead(ctx context.Context, st *state.State, log *slog.Logger) error {
	a := &allocator{state: st, log: log}
	for retry.Sleep(ctx, roundGap) {
		s := st.Snapshot()
		if err := a.round(ctx); err == nil {
			a.await(ctx, s)
		} else if !errors.Is(err, errConcurrentWrite) && retry.Sleep(ctx, retryAfter) {
			log.WarnContext(ctx, "failed to store virtual addresses; retrying", slog.Any("error", err))
		}
	}
	return nil
}

// await blocks until there may be new work since snapshot s.
func (a *allocator) await(ctx context.Context, s *state.Snapshot) {
	sweep := time.After(sweepInterval)
	changed := a.state.ChangedIn(s, state.Services.Kind(), state.ImplicitServices.Kind(), state.WantedRanges.Kind(), state.VirtualAddresses.Kind())
	for { // instances change often, and rarely need a round
		seen, kinds := a.state.Snapshot(), []state.Kind{state.ServicePolicies.Kind(), state.Imports.Kind()}
		selected, followsInstances := selections(seen)
		if !slices.Equal(selected, a.selected) {
			return
		}
		if followsInstances {
			kinds = append(kinds, state.Instances.Kind())
		}
		select {
		case <-ctx.Done():
			return
		case <-sweep:
			return
		case <-changed:
			return
		case <-a.state.ChangedIn(seen, kinds...):
			retry.Sleep(ctx, roundGap)
		}
	}
}

func (a *allocator) round(ctx context.Context) error {
	a.selected, _ = selections(a.state.Snapshot())
	if state.WantedRanges.Len(a.state.Snapshot()) == 0 {
		return nil
	}
	s, err := a.state.Fresh(ctx)
	if err != nil {
		return err
	}
	wanted, _ := state.WantedRanges.Get(s, state.Singleton{})
	if err := (Config{IPv4: wanted.Value.IPv4.String(), IPv6: wanted.Value.IPv6.String()}).Validate(); err != nil {
		return err
	}
	now, l := time.Now().UTC(), read(s)
	l.enter(s.Position().Generation, a.known, now)
	if old := l.pool.Ranges; old.IPv4.IsValid() && old != wanted.Value {
		a.log.WarnContext(ctx, "the virtual address ranges changed; services outside the new ranges get new addresses",
			slog.Any("from", old), slog.Any("to", wanted.Value))
	}
	l.pool.Ranges = wanted.Value
	a.selected, _ = selections(s)
	without := l.assign(owners(s, a.selected), now)
	if len(without) > a.without {
		a.log.ErrorContext(ctx, "no virtual addresses are left; set virtual_addresses.ipv4 to a larger range",
			slog.Any("range", l.pool.Ranges.IPv4), slog.Int("services", len(without)), slog.Any("first", without[0]))
	}
	a.known, a.without = l, len(without)
	return a.write(ctx, s, l)
}

// owners returns everything that needs an address: first the services, and then their selections and the imported services.
func owners(s *state.Snapshot, selected []state.AddressOwner) (all []state.AddressOwner) {
	var services []catalog.Name
	for name, rec := range state.Services.All(s) {
		if len(rec.Value.Ports) > 0 || rec.Err != nil {
			services = append(services, name)
		}
	}
	addressed := map[catalog.Name]bool{}
	for _, name := range append(services, shape.Addressed(s)...) {
		all, addressed[name] = append(all, state.AddressOwner{Service: name}), true
	}
	for _, owner := range selected {
		if addressed[owner.Service] || owner.Peer != "" {
			all = append(all, owner)
		}
	}
	return all
}

// write stores the differences between a ledger and a snapshot. The pool is written last, because after a restore, nothing is published to
// hosts until then.
func (a *allocator) write(ctx context.Context, s *state.Snapshot, l *ledger) error {
	var changed []netip.Addr
	for address, rec := range state.VirtualAddresses.All(s) {
		if now, ok := l.addresses[address]; !ok || now != rec.Value {
			changed = append(changed, address)
		}
	}
	for address := range l.addresses {
		if _, ok := state.VirtualAddresses.Get(s, address); !ok {
			changed = append(changed, address)
		}
	}
	update := func(fill func(*state.Tx) error) error {
		_, err := a.state.Update(ctx, func(tx *state.Tx) error {
			if tx.Snapshot().Position().Generation != l.pool.Generation {
				return errConcurrentWrite
			}
			return fill(tx)
		})
		return err
	}
	for chunk := range slices.Chunk(changed, store.MaxKeys) {
		if err := update(func(tx *state.Tx) error { return l.put(tx, s, chunk) }); err != nil {
			return err
		}
	}
	if pool, _ := state.AddressPools.Get(s, state.Singleton{}); pool.Value == l.pool {
		return nil
	}
	return update(func(tx *state.Tx) error { return state.AddressPools.Put(tx, state.Singleton{}, l.pool) })
}

// put writes some addresses, unless another leader has changed one since the snapshot.
func (l *ledger) put(tx *state.Tx, s *state.Snapshot, addresses []netip.Addr) error {
	for _, address := range addresses {
		old, _ := state.VirtualAddresses.Get(s, address)
		if state.VirtualAddresses.Expect(tx, address, old.Revision) != nil {
			return errConcurrentWrite
		}
		if a, ok := l.addresses[address]; !ok {
			state.VirtualAddresses.Delete(tx, address)
		} else if err := state.VirtualAddresses.Put(tx, address, a); err != nil {
			return err
		}
	}
	return nil
}
