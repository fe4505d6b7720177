package floating

import (
	"context"
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
)

const (
	// firstRoundTimeout is how long calls wait for new watches while no instance has claimed their address. Once one has, they wait
	// until rivalTimeout, so that the fastest response doesn't hide a conflict.
	firstRoundTimeout = 2 * time.Second
	rivalTimeout      = 250 * time.Millisecond
	// restartTimeout is how long a new proxy's first calls wait for a failed watch to recover. It is shorter than usual connect timeouts.
	restartTimeout = 800 * time.Millisecond
	// conflictTimeout is how long calls wait while several instances claim their address. That is usual for a moment: the former holder
	// is about to release it, or is down and about to miss a ping.
	conflictTimeout = 500 * time.Millisecond
	// lastingConflict is the duration from which a conflict is no takeover, but an address that several hosts share.
	lastingConflict = 2 * time.Second
	// vacancyTimeout is how long calls wait for the next holder of an address that was released, as direct ones would retransmit.
	vacancyTimeout = 10 * time.Second
)

// member is what a caller knows about one instance.
type member struct {
	// held is its latest response. It outlasts the watch, because a proxy that restarts doesn't take the address with it.
	held        []netip.Addr
	live        bool // held is current
	probed      bool // the watch has responded or failed
	unsupported bool
	// confirmBy is when calls stop waiting for the watch. It is zero unless Lease.Confirm has reopened it.
	confirmBy time.Time

	cancel context.CancelFunc // nil without a watch
	doubts chan struct{}
}

// claims reports whether the instance has an address now. m may be nil.
func (m *member) claims(ip netip.Addr) bool { return m != nil && m.live && slices.Contains(m.held, ip) }

// disclaims reports whether the instance is known not to have an address. m may be nil.
func (m *member) disclaims(ip netip.Addr) bool {
	return m != nil && m.live && !slices.Contains(m.held, ip)
}

type members map[Instance]*member

func (ms members) all(test func(*member) bool) bool {
	for _, m := range ms {
		if !test(m) {
			return false
		}
	}

	return true
}

// A doubt is a reason why an address has no single holder. The values are problem kinds.
type doubt string

const (
	noDoubt   doubt = ""
	unclaimed doubt = "unclaimed" // calls go to the recorded instance
	conflict  doubt = "conflict"  // likewise

	vacant = doubt(catalog.ProblemKindVacant) // calls fail
)

// evidence is what shows that an address belongs on an instance's interface, unlike a NAT address.
type evidence struct {
	declared bool // the adoption records that it floats
	claimed  bool // an instance has claimed it
}

func (e *evidence) floats() bool { return e.declared || e.claimed }

// declare applies the adoption's record. Clearing the record also forgets the claims, so that it takes effect at once.
func (e *evidence) declare(floats bool) {
	if e.declared && !floats {
		e.claimed = false
	}

	e.declared = floats
}

// address is what a caller has concluded about one IP address.
type address struct {
	ip       netip.Addr
	recorded Instance
	evidence *evidence
	leases   map[*Lease]bool

	// holder gets new connections, unless they must wait until undecidedUntil, or the address is vacant.
	holder         Instance
	undecidedUntil time.Time
	doubt          doubt

	external bool // every instance has always disclaimed it, as with NAT, so calls don't wait for new watches

	conflictSince, vacantSince, lapsedSince time.Time
}

// claimants returns the instances that have the address now. A claim is about a host, so the recorded instance has no rival on its own.
func (a *address) claimants(ms members) (all []Instance) {
	for instance, m := range ms {
		neighbor := instance.Node == a.recorded.Node && instance != a.recorded
		if m.claims(a.ip) && !neighbor {
			all = append(all, instance)
		}
	}

	return all
}

// decide chooses the holder, and returns the leases on instances that have lost the address. started is when the watches were opened.
func (a *address) decide(ms members, started, now time.Time) (lost []*Lease) {
	claimants := a.claimants(ms)

	a.undecidedUntil = a.firstRoundEnd(ms, claimants, started)
	if now.Before(a.undecidedUntil) {
		return nil
	}

	a.undecidedUntil = time.Time{}

	if !a.recordedHasLapsed(ms, now) {
		a.lapsedSince = time.Time{}
	} else if a.waitFor(&a.lapsedSince, vacancyTimeout, now) {
		return nil
	}

	if len(claimants) < 2 {
		a.conflictSince = time.Time{}
	}

	if len(claimants) > 0 {
		a.evidence.claimed = true
		a.external, a.vacantSince = false, time.Time{}
	}

	switch len(claimants) {
	case 0:
		return a.decideVacancy(ms, now)
	case 1:
		a.holder, a.doubt = claimants[0], noDoubt

		return a.leasesOn(func(instance Instance) bool { return instance != a.holder })
	default:
		if !a.waitFor(&a.conflictSince, conflictTimeout, now) {
			a.holder, a.doubt = a.recorded, conflict
		}

		return nil
	}
}

// recordedHasLapsed reports whether the recorded instance has lost its watch during a lasting conflict. Its rival's claim isn't new then,
// so a restart of its proxy must not move the address.
func (a *address) recordedHasLapsed(ms members, now time.Time) bool {
	recorded := ms[a.recorded]
	lasting := a.doubt == conflict && !a.conflictSince.IsZero() && now.Sub(a.conflictSince) >= lastingConflict

	return lasting && recorded != nil && !recorded.live && slices.Contains(recorded.held, a.ip) && len(a.claimants(ms)) == 1
}

// firstRoundEnd returns until when calls wait for watches that have yet to respond, or the zero time.
func (a *address) firstRoundEnd(ms members, claimants []Instance, started time.Time) time.Time {
	onlyRecorded := len(ms) == 1 && ms[a.recorded] != nil
	probed := ms.all(func(m *member) bool { return m.probed })

	// A proxy that has just started has no earlier claim to rely on, and the holder's proxy may be restarting too.
	unknownHolder := a.holder == Instance{} && len(claimants) == 0 && ms[a.recorded].disclaims(a.ip)

	switch {
	case unknownHolder && probed && !ms.all(func(m *member) bool { return m.live || m.unsupported }):
		return started.Add(restartTimeout)
	case !a.evidence.floats() && (a.external || onlyRecorded), slices.Contains(claimants, a.recorded), probed:
		return time.Time{}
	case len(claimants) > 0:
		return started.Add(rivalTimeout)
	default:
		return started.Add(firstRoundTimeout)
	}
}

// decideVacancy is decide for an address without a current claim.
func (a *address) decideVacancy(ms members, now time.Time) (lost []*Lease) {
	if last := ms[a.holder]; last != nil && !last.live && slices.Contains(last.held, a.ip) {
		a.doubt = noDoubt
		return nil // as with ARP, a silent holder keeps the address until another host announces it
	}

	recorded := ms[a.recorded]

	if a.evidence.floats() {
		lost = a.leasesOn(func(instance Instance) bool { return ms[instance].disclaims(a.ip) })

		// Envoy can't claim the address, so it may well have it.
		if recorded == nil || !recorded.unsupported {
			return a.vacate(ms, lost, now)
		}
	}

	a.holder, a.vacantSince = a.recorded, time.Time{}
	a.external = a.external || recorded != nil && ms.all(func(m *member) bool { return m.live })

	// Calls to a recorded instance that is down or gone fail, which has its own alerts.
	a.doubt = noDoubt
	if recorded.disclaims(a.ip) {
		a.doubt = unclaimed
	}

	return lost
}

// vacate makes calls wait for the next holder of a floating address, and then fail. It returns the stranded leases
// once they must end.
func (a *address) vacate(ms members, stranded []*Lease, now time.Time) (lost []*Lease) {
	// A holder that was unregistered without releasing the address has stopped, and would refuse calls at once.
	stopped := a.holder != Instance{} && ms[a.holder] == nil && ms[a.recorded] == nil && a.vacantSince.IsZero()

	if stopped || !a.waitFor(&a.vacantSince, vacancyTimeout, now) {
		a.doubt = vacant
		return stranded
	}

	// Cluster managers remove a floating address to stop writes. Any other address may only be getting reconfigured.
	if a.evidence.declared {
		return stranded
	}

	return nil
}

// waitFor makes calls wait for a condition to pass, and reports whether they still do. It sets since if the condition is new.
func (a *address) waitFor(since *time.Time, timeout time.Duration, now time.Time) bool {
	if since.IsZero() {
		*since = now
	}

	if end := since.Add(timeout); now.Before(end) {
		a.undecidedUntil = end
	}

	return !a.undecidedUntil.IsZero()
}

func (a *address) leasesOn(matches func(Instance) bool) (all []*Lease) {
	for lease := range a.leases {
		if matches(lease.Instance) {
			all = append(all, lease)
		}
	}

	return all
}
