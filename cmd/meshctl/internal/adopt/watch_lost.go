package adopt

import (
	"context"
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/directcall"
)

// lostCalls counts the connections that have failed to reach their callers' own proxies since a step started.
// No proxy records those, so they come from discovery. See agent/internal/observe/DESIGN.md.
type lostCalls struct {
	started time.Time
	// reported holds the hosts' latest cumulative counts, and added holds their growth for allowed callers.
	reported, added map[lostKey]uint64
}

type lostKey struct {
	source client.DirectEndpoint
	to     netip.AddrPort
}

func lostKeyOf(call client.DirectCall) lostKey {
	call.Source.Captured = true // it can change during a step

	return lostKey{call.Source, call.To}
}

// advance records a host's count, and returns how many of its connections are new.
func (l *lostCalls) advance(call client.LostCall) uint64 {
	key := lostKeyOf(call.DirectCall)
	before := l.reported[key]
	l.reported[key] = call.Connections

	switch {
	case call.Idle.Std() > time.Since(l.started): // the host was silent, or still undecided, when the step started
		return 0
	case call.Connections < before: // the agent has restarted
		return call.Connections
	default:
		return call.Connections - before
	}
}

// addTo counts the lost connections as failed calls.
func (l *lostCalls) addTo(callers map[catalog.Name]callerTraffic) {
	for key, lost := range l.added {
		traffic := callers[key.source.Service]
		traffic.Caller = key.source.Service
		traffic.Calls += lost
		traffic.Failed += lost
		traffic.lostOn = append(traffic.lostOn, key.source.Node)
		callers[traffic.Caller] = traffic
	}
}

// lostCallsIn returns the lost calls from known services to the step's service.
func (s *step) lostCallsIn(discovery client.Discovery) []client.LostCall {
	return filter(discovery.Lost, func(call client.LostCall) bool {
		return call.Destination.Service == s.Service && !call.Source.Service.IsZero()
	})
}

// recordEarlierLosses sets the baseline. A caller that was already losing its calls didn't work before the step.
func (w *watcher) recordEarlierLosses(ctx context.Context, recent map[catalog.Name]callerTraffic) error {
	discovery, err := discover(ctx, w.runner.api, w.step.Service.String())
	if err != nil {
		return err
	}

	w.lost = lostCalls{started: time.Now(), reported: map[lostKey]uint64{}, added: map[lostKey]uint64{}}

	for _, call := range w.step.lostCallsIn(discovery) {
		key, caller := lostKeyOf(call.DirectCall), call.Source.Service
		w.lost.reported[key] = call.Connections

		// After a rollback, the hop is still blocked, but the caller works without it.
		direct := slices.ContainsFunc(w.step.calls, func(planned plannedCall) bool {
			return lostKeyOf(planned.DirectCall) == key && planned.before == directcall.Direct
		})
		outdated := call.Idle.Std() > recentWindow && recent[caller].Calls > 0

		if call.Blocked && !direct && !outdated {
			delete(w.worked, caller)
		}
	}

	return nil
}

// countLosses adds the newly lost calls, except for the ones that a proxy would have denied anyway.
func (w *watcher) countLosses(ctx context.Context, discovery client.Discovery) error {
	for _, call := range w.step.lostCallsIn(discovery) {
		key := lostKeyOf(call.DirectCall)
		if call.Connections == w.lost.reported[key] {
			continue
		}

		allowed, err := w.allows(ctx, call.Source.Service, call.Port)
		if err != nil {
			return err
		}

		lost := w.lost.advance(call)
		if allowed && lost > 0 {
			w.lost.added[key] += lost
		}
	}

	return nil
}

// blockedHosts points to the hosts' own findings, which name the rule to add.
func (p *printer) blockedHosts(traffic callerTraffic) {
	for _, node := range sortedSet(traffic.lostOn) {
		p.line("   To see which rule is missing, run: %s", shell.Command("meshctl check --node %s", node))
	}
}
