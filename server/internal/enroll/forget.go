package enroll

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/state"
)

const (
	// defaultTaskForgetAfter is long enough for an ECS task to ride out a short network outage.
	defaultTaskForgetAfter = 10 * time.Minute
	// connectGrace is how long a host that has just joined has to connect before it counts as gone.
	connectGrace = time.Minute
	// timerCheckpoints is how many times a timer is stored while it runs. A new leader resumes from the last checkpoint.
	timerCheckpoints = 10
	// maxForgetWrites limits the writes of one round, so that the next round soon checks again whether to pause.
	maxForgetWrites = 200
	// maxForgetFailures ends a round early, because the store is probably down.
	maxForgetFailures = 5
	// maxForgotten limits the tombstones of forgotten nodes.
	maxForgotten = 20000
	// keepMachineTombstones is how long the tombstone of an attested machine outlives its certificate.
	keepMachineTombstones = 90 * 24 * time.Hour
)

// presence describes whether a node's host is there, and if not, how it went away.
type presence int

const (
	hostPresent    presence = iota // it holds its lease, or its records are unreadable
	hostConnecting                 // it has joined, but not connected yet
	hostStale
	hostLeft // it left, was revoked, or was stale for so long that its lease was removed
	hostShutDown
)

// presenceOf returns the presence of a node's host, and the epoch of its lease, or 0 if it has none.
func presenceOf(r state.Reader, node string) (presence, uint64) {
	lease, leased := state.Leases.Get(r, node)
	status, _ := state.NodeStatuses.Get(r, node)
	epoch := lease.Value.Epoch
	switch {
	case lease.Err != nil || status.Err != nil || leased && !lease.Value.Lost:
		return hostPresent, epoch
	case !status.Value.ShutDown.IsZero():
		return hostShutDown, epoch
	case status.Value.Address == "" && lease.Value.Since.Before(status.Value.Joined): // an agent reports its address with its first lease
		return hostConnecting, epoch
	case leased:
		return hostStale, epoch
	default:
		return hostLeft, epoch
	}
}

// forgetter removes the ephemeral nodes whose hosts are gone. Only the leader acts. It is used by one goroutine.
type forgetter struct {
	*Retirer

	timers map[string]state.ForgetTimer // by node; ahead of the stored checkpoints
}

// forgetNodes runs a forgetter until ctx is done.
func (s *Retirer) forgetNodes(ctx context.Context) {
	f := &forgetter{Retirer: s}
	every := min(max(s.config.Lease/10, 10*time.Millisecond), allocationInterval)
	last := time.Now()
	swept := last
	for retry.Sleep(ctx, every) {
		step := min(time.Since(last), 2*every) // time in which this server was stalled doesn't count
		last = time.Now()
		if !s.config.Leads() || !s.config.HasQuorum() {
			f.timers = nil
			continue
		}
		err := f.round(ctx, step)
		if time.Since(swept) >= s.config.SweepInterval {
			swept = time.Now()
			err = errors.Join(err, SweepForgotten(ctx, s.state, swept, maxForgotten), s.config.Instances.SweepOffline(ctx, swept))
		}
		if err != nil && ctx.Err() == nil {
			s.log.WarnContext(ctx, "failed to forget ephemeral nodes; retrying", slog.Any("error", err))
			retry.Sleep(ctx, allocationInterval)
		}
	}
}

// forgetAfter returns how long a node may be absent, or 0 if it is not ephemeral. The servers can't ask ECS whether a task still runs, so
// tasks are always ephemeral.
func (f *forgetter) forgetAfter(identity state.NodeIdentity) time.Duration {
	after := identity.Origin.ForgetAfter.Std()
	if identity.Allocation.Cluster != state.OfECS {
		return after
	}
	region, _ := f.config.ECS.Named(identity.Allocation.Namespace)
	return cmp.Or(after, region.ForgetAfter.Std(), defaultTaskForgetAfter)
}

// round advances the timers of absent nodes by step, and forgets the nodes whose time is up.
func (f *forgetter) round(ctx context.Context, step time.Duration) error {
	s := f.state.Snapshot()
	paused := s.QuarantineActive()
	running := map[string]state.ForgetTimer{}
	writes := map[string]func() error{}
	for node, identity := range state.NodeIdentities.All(s) {
		after := f.forgetAfter(identity.Value)
		if identity.Err != nil || after <= 0 || !s.Has(state.Nodes.Path(node)) {
			continue
		}
		was, epoch := presenceOf(s, node)
		if was == hostPresent {
			continue
		}
		if was == hostConnecting {
			after = max(after, connectGrace)
		}
		stored, _ := state.ForgetTimers.Get(s, node)
		saved := continueTimer(stored.Value, identity.Value.Since, epoch)
		timer := continueTimer(f.timers[node], identity.Value.Since, epoch)
		timer.Elapsed = max(timer.Elapsed, saved.Elapsed)
		if !paused {
			timer.Elapsed += catalog.Duration(step)
		}
		running[node] = timer
		// A host that said that it was going away is not the victim of a partition.
		announced := was == hostShutDown || was == hostLeft && identity.Value.Allocation.Cluster == state.OfECS
		switch {
		case announced || !paused && timer.Elapsed.Std() >= after && !rotationNeeds(s, node, identity.Value):
			writes[node] = func() error { return f.forget(ctx, node, identity.Value, was, epoch) }
		case (timer.Elapsed - saved.Elapsed).Std() >= max(after/timerCheckpoints, allocationInterval):
			writes[node] = func() error { return f.checkpoint(ctx, node, &timer) }
		}
	}
	f.timers = running
	for node := range state.ForgetTimers.All(s) {
		if _, ok := running[node]; !ok {
			writes[node] = func() error { return f.checkpoint(ctx, node, nil) }
		}
	}
	return runWrites(writes)
}

// rotationNeeds reports whether a stale node must stay so that a root rotation keeps waiting for it. Without a cross-signature, a host that is
// only partitioned couldn't rejoin after the rotation.
func rotationNeeds(s *state.Snapshot, node string, host state.NodeIdentity) bool {
	trust, _ := state.Trusts.Get(s, state.Singleton{})
	r := trust.Value.Rotation
	return r.Running() && !r.CrossSigned && !r.Emergency && host.Allocation.Cluster != state.OfECS && time.Now().Before(s.MayServeUntil(node))
}

// runWrites runs one round's share of the writes, which are keyed by node. It continues after a failure, and the map's order differs from
// round to round, so nodes whose writes always fail can't block the others.
func runWrites(writes map[string]func() error) error {
	var failures []error
	attempts := 0
	for _, write := range writes {
		if err := write(); err != nil {
			failures = append(failures, err)
		}
		if attempts++; attempts == maxForgetWrites || len(failures) == maxForgetFailures {
			break
		}
	}
	return errors.Join(failures...)
}

// continueTimer returns t if it measures the current absence of a host, or else a new timer. Removing a stale node's lease doesn't end its absence.
func continueTimer(t state.ForgetTimer, joined time.Time, epoch uint64) state.ForgetTimer {
	if t.Joined.Equal(joined) && (epoch == 0 || epoch == t.Epoch) {
		return t
	}
	return state.ForgetTimer{Joined: joined, Epoch: epoch}
}

// checkpoint stores a node's timer, or deletes it if it is nil.
func (f *forgetter) checkpoint(ctx context.Context, node string, timer *state.ForgetTimer) error {
	_, err := f.state.Update(ctx, func(tx *state.Tx) error {
		if timer == nil {
			state.ForgetTimers.Delete(tx, node)
			return nil
		}
		return state.ForgetTimers.Put(tx, node, *timer)
	})
	if err != nil {
		return fmt.Errorf("store the timer of node %s: %w", node, err)
	}
	return nil
}

// forget removes a node, unless its host has returned or was replaced since it was found absent.
func (f *forgetter) forget(ctx context.Context, node string, host state.NodeIdentity, was presence, epoch uint64) error {
	absent := func(r state.Reader) bool {
		identity, _ := state.NodeIdentities.Get(r, node)
		is, now := presenceOf(r, node)
		return identity.Value.Since.Equal(host.Since) && is == was && now == epoch
	}
	if host.Allocation.Cluster == state.OfECS { // a task that is still running attests again, so its key needn't stay valid
		return f.retireIf(ctx, node, host.Allocation, true, absent)
	}
	if err := f.config.Instances.Remove(ctx, node, func(r state.Reader, _ catalog.InstanceKey) bool { return absent(r) }); err != nil {
		return err
	}
	var forgot bool
	at, err := f.state.Update(ctx, func(tx *state.Tx) error {
		rec, exists := state.Nodes.Get(tx, node)
		if forgot = exists && rec.Err == nil && absent(tx); !forgot {
			return nil
		}
		return tx.ForgetNode(node, time.Now())
	})
	if err != nil {
		return fmt.Errorf("forget node %s: %w", node, err)
	}
	if forgot {
		f.log.InfoContext(ctx, "forgot an ephemeral node; its host rejoins if it is still running", slog.String("node", node), slog.Bool("shut_down", was == hostShutDown))
		f.config.Audit(host.Origin.String(), node, "forgotten", at.Revision)
	}
	return nil
}

// tombstoneNeeded reports whether a forgotten node's host may still come back. After its certificate expires, that takes one of the given
// reusable tokens or an attestation. Without the tombstone, the host would look deleted, and an AWS identity document would look replayed.
func tombstoneNeeded(s *state.Snapshot, node string, f state.ForgottenNode, reusable []acl.JoinToken, now time.Time) bool {
	if !now.After(f.Until) {
		return true
	}
	if proof, _ := state.JoinTokens.Get(s, f.Identity.Attested); proof.Value.Machine != "" && now.Sub(f.Until) < keepMachineTombstones {
		return true
	}
	return slices.ContainsFunc(reusable, func(t acl.JoinToken) bool { return strings.HasPrefix(node, t.NamePrefix) && t.Created.Before(f.Time) })
}

// SweepForgotten deletes the tombstones that no host can use anymore. Beyond limit, it also deletes the oldest tombstones of the team, rule
// or token that has the most, so that one busy group can't keep another's hosts from rejoining.
func SweepForgotten(ctx context.Context, st *state.State, now time.Time, limit int) error {
	type tombstone struct {
		node     string
		time     time.Time
		revision uint64
	}
	s := st.Snapshot()
	var reusable []acl.JoinToken
	for _, rec := range state.JoinTokens.All(s) {
		if rec.Value.Reusable() && rec.Value.Pending(now) {
			reusable = append(reusable, rec.Value)
		}
	}
	var doomed []tombstone
	groups, kept := map[string][]tombstone{}, 0
	for node, rec := range state.ForgottenNodes.All(s) {
		t := tombstone{node, rec.Value.Time, rec.Revision}
		if !s.Forgotten(node) || !tombstoneNeeded(s, node, rec.Value, reusable, now) {
			doomed = append(doomed, t)
			continue
		}
		group := rec.Value.Identity.Account()
		groups[group], kept = append(groups[group], t), kept+1
	}
	for _, group := range groups {
		slices.SortFunc(group, func(a, b tombstone) int { return a.time.Compare(b.time) })
	}
	for ; kept > limit; kept-- {
		largest, _ := fair.Largest(groups, func(group []tombstone) int { return len(group) })
		doomed, groups[largest] = append(doomed, groups[largest][0]), groups[largest][1:]
	}
	const perTransaction = 6 // each can also update several tombstones of deleted namespaces
	for chunk := range slices.Chunk(doomed, perTransaction) {
		_, err := st.Update(ctx, func(tx *state.Tx) error {
			for _, t := range chunk {
				if rec, _ := state.ForgottenNodes.Get(tx, t.node); rec.Revision != t.revision {
					continue
				}
				if _, err := tx.DeleteForgotten(t.node); err != nil {
					return err
				}
			}
			return nil
		})
		if err != nil {
			return fmt.Errorf("remove the tombstones of forgotten nodes: %w", err)
		}
	}
	return nil
}
