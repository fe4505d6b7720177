// Package vip assigns a virtual IP address to each service that has ports, to its subsets, and to imported services. An address is not
// reassigned until 72 hours after its last use. agent/dns/DESIGN.md explains how this survives a restore.
package vip

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

const (
	// roundGap is the minimum time between rounds.
	roundGap   = 50 * time.Millisecond
	retryAfter = time.Second
	// sweepInterval is how often addresses whose hold has expired are freed.
	sweepInterval = 10 * time.Minute
)

var errConcurrentWrite = errors.New("the state was modified concurrently")

// allocator assigns addresses during one leadership term. A round reconsiders only the services that have changed since the last one.
type allocator struct {
	state *state.State
	log   *slog.Logger

	known *ledger         // includes every address that may have been written
	at    *state.Snapshot // that the last round read
	// loaded is false if the next round must read the ledger, and reconsider all services.
	loaded  bool
	absent  absentServices
	without []catalog.Name // the services for which no address was free
}

// Lead reconciles the addresses with the services until ctx is done. Only the leader runs it.
func Lead(ctx context.Context, st *state.State, log *slog.Logger) error {
	a := &allocator{state: st, log: log, at: st.Snapshot()}

	sweep := time.NewTicker(sweepInterval)
	defer sweep.Stop()

	for retry.Sleep(ctx, roundGap) {
		if err := a.round(ctx); err != nil {
			a.loaded = false
			if !errors.Is(err, errConcurrentWrite) && retry.Sleep(ctx, retryAfter) {
				log.WarnContext(ctx, "failed to store virtual addresses; retrying", slog.Any("error", err))
			}

			continue
		}

		select {
		case <-ctx.Done():
		case <-sweep.C:
			a.loaded = false
		case <-st.ChangedIn(a.at, inputs()...):
		}
	}

	return nil
}

// inputs returns the tables that the addresses depend on.
func inputs() []state.Kind {
	return []state.Kind{
		state.Services.Kind(), state.ImplicitServices.Kind(), state.ServicePolicies.Kind(), state.Instances.Kind(), state.Imports.Kind(),
		state.WantedRanges.Kind(), state.AddressPools.Kind(), state.VirtualAddresses.Kind(),
	}
}

func (a *allocator) round(ctx context.Context) error {
	s, changes, complete := a.state.ChangesIn(a.at, inputs()...)
	a.at = s

	if state.WantedRanges.Len(s) == 0 {
		a.loaded = false
		return nil
	}

	services := affected(s, changes)

	if !a.loaded || !complete || !a.known.agrees(s, changes) {
		if err := a.load(ctx); err != nil {
			return err
		}

		services = slices.AppendSeq(allServices(a.at), maps.Keys(a.known.owned))
	}

	if len(services) > 0 {
		a.assign(ctx, services)
	}

	return a.write(ctx, a.at, a.known)
}

// load replaces the ledger with the latest stored one.
func (a *allocator) load(ctx context.Context) error {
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
	l.sweep(now)
	a.known, a.at, a.loaded, a.absent = l, s, true, absentServices{}

	return nil
}

// assign updates the ledger for some services, and for those that are waiting for an address.
func (a *allocator) assign(ctx context.Context, services []state.ImportKey) {
	for _, name := range a.without {
		services = append(services, state.ImportKey{Service: name})
	}

	slices.SortFunc(services, func(x, y state.ImportKey) int {
		return cmp.Or(cmp.Compare(x.Peer, y.Peer), x.Service.Compare(y.Service))
	})
	services = slices.Compact(services)

	without := a.known.assign(services, owners(a.at, services, a.absent), time.Now().UTC())
	if len(without) > len(a.without) {
		a.log.ErrorContext(ctx, "no virtual addresses are left; set virtual_addresses.ipv4 to a larger range",
			slog.Any("range", a.known.pool.Ranges.IPv4), slog.Int("services", len(without)), slog.Any("first", without[0]))
	}

	a.without = without
}

// write stores the differences between a ledger and a snapshot. The pool is written last, because after a restore, nothing is published to
// hosts until then.
func (a *allocator) write(ctx context.Context, s *state.Snapshot, l *ledger) error {
	changed := slices.DeleteFunc(slices.Collect(maps.Keys(l.unsaved)), func(address netip.Addr) bool { return l.matches(s, address) })
	l.unsaved = map[netip.Addr]bool{}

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
