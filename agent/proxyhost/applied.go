package proxyhost

import (
	"cmp"
	"context"
	"encoding/json"
	"slices"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
)

// mismatchTopicLimit explains why a host can't confirm changes until an operator acts.
const mismatchTopicLimit = "its host cannot apply an adoption stage because it has reached the subscription limit; remove some services or upstreams"

// reportApplied reports to the servers which plans the proxies have applied, until ctx is done. It confirms a position only once the
// kernel enforces that position's adoption stages too.
func (m *Manager) reportApplied(ctx context.Context) error {
	sources := []changes.Source{m.cfg.Feed.Changed}
	if m.cfg.Stages != nil {
		sources = append(sources, m.cfg.Stages.Stepped)
	}

	confirmed := map[string]view.Confirmation{}

	return changes.Follow(func(context.Context) {
		for _, a := range appliedBy(m.cfg.Feed.Status()) {
			if m.cfg.Stages != nil && a.Confirmation != (view.Confirmation{}) && !m.cfg.Stages.Settled() {
				a.Confirmation = confirmed[a.Proxy]

				if m.cfg.Stages.AtTopicLimit() {
					a.Mismatch = cmp.Or(a.Mismatch, mismatchTopicLimit)
				}
			}

			if m.cfg.Feed.HasDisconnected(a.Proxy) {
				a.Confirmation = view.Confirmation{}
			}

			confirmed[a.Proxy] = a.Confirmation
			m.cfg.View.ReportApplied(a)
		}
	}, sources...)(ctx)
}

// appliedBy merges the status of processes into one report for each proxy.
func appliedBy(processes []feed.ProxyStatus) map[string]view.Applied {
	reports := map[string]view.Applied{}
	for _, s := range processes {
		if s.Applied.IsZero() && s.Refused == "" {
			continue
		}
		// If a proxy has several processes, the newest active one is reported. Closed connections are summed over all of them.
		a, seen := reports[s.Proxy]
		if !seen || s.State == feed.Active {
			a = view.Applied{
				Proxy: s.Proxy, Position: s.Applied, Refused: s.Refused, RefusedPosition: s.RefusedPosition, Closed: a.Closed,
				Confirmation: view.Confirmation(s.Origin), Mismatch: s.Mismatch,
			}
		}
		a.Closed += s.Closed
		reports[s.Proxy] = a
	}
	// A change is only enforced once every process has it. A count of zero connections may be outdated, so it exempts no process.
	for _, s := range processes {
		a, reported := reports[s.Proxy]
		if !reported || s.State == feed.Starting && s.Applied.IsZero() {
			continue
		}
		if isBehind(s.Origin, a.Confirmation) {
			a.Confirmation = view.Confirmation(s.Origin)
		}
		a.Mismatch = cmp.Or(a.Mismatch, s.Mismatch)
		reports[s.Proxy] = a
	}
	return reports
}

// isBehind reports whether a process's plan predates a confirmation. The zero origin predates every other.
func isBehind(origin feed.Origin, confirmed view.Confirmation) bool {
	if origin.Stream != confirmed.Stream {
		return origin.Stream < confirmed.Stream
	}

	return confirmed.Position.After(origin.Position)
}

// revokedKeys caches a view's revoked keys. The host's roots also receive them, but only after a disk
// write, and a plan must not claim the position of a revocation that it doesn't include.
type revokedKeys struct {
	from *view.Snapshot
	keys ca.Keys
}

// addTo returns bundle with the keys that are revoked in seen.
func (r *revokedKeys) addTo(bundle ca.Bundle, seen *view.Snapshot) ca.Bundle {
	if r.from == nil || !seen.Shares(r.from, view.CA()) {
		data, _ := seen.Get(view.CA(), "revoked")
		if r.keys = nil; json.Unmarshal(data, &r.keys) != nil {
			r.keys = nil // there are none, or updateRoots reports the error
		}
	}
	if r.from = seen; len(r.keys) == 0 {
		return bundle
	}
	return bundle.Revoke(r.keys...)
}

// revokedCallers returns the known owners of a bundle's revoked keys. before is the previous result.
func revokedCallers(bundle ca.Bundle, seen *view.Snapshot, before []proxy.RevokedCaller) []proxy.RevokedCaller {
	if len(bundle.Revoked()) == 0 {
		return nil
	}

	var callers []proxy.RevokedCaller
	if data, ok := seen.Get(view.CA(), "revoked-callers"); ok && json.Unmarshal(data, &callers) != nil {
		return nil // Envoy then checks every key on every port
	}

	// An expired key leaves the bundle a moment after it leaves the view. Without an owner, it would drain every port.
	current := new(revokedKeys).addTo(ca.Bundle{}, seen)

	for _, caller := range before {
		caller.Keys = slices.DeleteFunc(slices.Clone(caller.Keys), func(key ca.Hash) bool {
			return current.IsRevoked(key) || !bundle.IsRevoked(key)
		})
		if len(caller.Keys) > 0 {
			callers = append(callers, caller)
		}
	}

	return callers
}
