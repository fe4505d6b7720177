package stages

import (
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/catalog"
)

// localhost returns the state of the loopback addresses of the host's own ports. The proxy learns them at the enforced stage, so the
// kernel can redirect them in the transaction that closes the port. See DESIGN.md.
func (st *step) localhost(before []Redirect, next State) (all []Redirect) {
	has := func(address netip.AddrPort) func(Redirect) bool {
		return func(r Redirect) bool { return r.Address == address }
	}

	for _, candidate := range st.Localhost {
		local := next.Local[candidate.Target.Service]
		if !local.Stage.AtLeast(catalog.StageEnforced) || slices.Contains(local.OpenPorts, candidate.Target.Port) {
			continue
		}

		if !next.hasRealAddress(candidate) || slices.ContainsFunc(all, has(candidate.Address)) {
			continue
		}

		var r Redirect
		if i := slices.IndexFunc(before, has(candidate.Address)); i >= 0 {
			r = before[i]
		}

		r.Address, r.Target, r.ForgetAt = candidate.Address, candidate.Target, time.Time{}
		callers := plan.Callers{All: local.Stage == catalog.StageClosed}
		st.setCallers(&r, callers, callers)
		all = append(all, r)
	}

	for _, r := range before {
		if !slices.ContainsFunc(all, has(r.Address)) && !st.withdraw(&r) {
			all = append(all, r)
		}
	}

	slices.SortFunc(all, func(a, b Redirect) int { return a.Address.Compare(b.Address) })

	return all
}

// hasRealAddress reports whether a port is adopted at an address that other hosts can reach, which a loopback-only listener never is.
func (s State) hasRealAddress(port plan.AdoptedAddress) bool {
	return slices.ContainsFunc(s.Redirects, func(r Redirect) bool {
		return r.Target.Service == port.Target.Service && r.Address.Port() == port.Address.Port() && r.ForgetAt.IsZero()
	})
}
