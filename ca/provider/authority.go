package provider

import (
	"context"
	"crypto/x509"
	"fmt"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/builtin"
	"github.com/meshd/meshd/ca/external"
	"github.com/meshd/meshd/ca/spiffe"
)

// Capabilities describes the features and limits of an authority.
type Capabilities struct {
	// MaxTTL is the longest lifetime of a leaf. Longer requests are capped to it.
	MaxTTL time.Duration
	// CrossSign is true if the authority can sign its successor's root.
	CrossSign bool
	// Renews is true if the servers replace the intermediate automatically.
	Renews bool
	// Notes describe limits and risks for the operator.
	Notes []string
}

// Authority is a certificate authority opened from a State. It is safe for concurrent use and does not need to be closed.
type Authority struct {
	ca.Authority
	issuers ca.Chain         // up to and including the root
	backend external.Backend // nil if the signing key is local
	can     Capabilities
}

// Open returns the authority for a state. It doesn't contact an external CA, so it works while the CA is down. Errors about the
// state wrap builtin.ErrState.
func (f Factory) Open(state State) (*Authority, error) {
	if state.TrustDomain != f.TrustDomain {
		return nil, fmt.Errorf("%w: it belongs to trust domain %q, but trust_domain is %q", builtin.ErrState, state.TrustDomain, f.TrustDomain)
	}
	open := f.openLocal
	if state.External != nil {
		open = f.openExternal
	}
	a, err := open(state)
	if err != nil || !state.Imported {
		return a, err
	}
	a.note("any issuer under the root %q can issue identities in %s: use a dedicated root for the mesh, or add name constraints to the other issuers",
		a.Root().Subject, f.TrustDomain)
	if !a.can.CrossSign {
		a.note("this CA cannot cross-sign its successor, so a host that misses the next root rotation will have to rejoin")
	}
	for _, issuer := range a.issuers {
		if len(issuer.PermittedURIDomains)+len(issuer.ExcludedURIDomains) > 0 {
			a.note("%q has URI name constraints: applications that use rustls will reject certificates issued under it", issuer.Subject)
		}
	}
	return a, nil
}

func (f Factory) openLocal(state State) (*Authority, error) {
	local, err := builtin.Open(state.State, f.Key, f.Config.Lifetimes())
	if err != nil {
		return nil, err
	}
	a := &Authority{
		Authority: local, issuers: local.Issuers(),
		can: Capabilities{MaxTTL: ca.MaxTTL, CrossSign: state.CanCrossSign(), Renews: state.HasRootKey()},
	}
	if !a.can.Renews {
		a.note("the servers cannot renew the intermediate certificate: replace it well before %s", a.issuers.NotAfter().Format(time.DateOnly))
	}
	return a, nil
}

func (f Factory) openExternal(state State) (*Authority, error) {
	r, err := f.unwrap(state)
	if err != nil {
		return nil, err
	}
	remote, err := f.connect(f.effective(state.Provider, r))
	if err != nil {
		return nil, err
	}
	a := &Authority{Authority: remote, backend: remote.Backend, can: Capabilities{MaxTTL: r.Findings.MaxTTL}}
	if a.issuers, err = ca.ParseChain(append(r.Findings.Intermediates, r.Root)); err != nil {
		return nil, fmt.Errorf("%w: %w", builtin.ErrState, err)
	}
	if want := f.Config.Lifetimes().TTL(spiffe.KindNode); want > a.can.MaxTTL {
		a.note("the CA limits certificates to %gh, but node_ttl is %gh: a host that is offline for more than half of the shorter lifetime may have to rejoin",
			a.can.MaxTTL.Hours(), want.Hours())
	}
	if want := f.Config.Lifetimes().TTL(spiffe.KindService); want > a.can.MaxTTL {
		a.note("the CA limits certificates to %gh, but leaf_ttl is %gh: traffic will fail sooner during an outage of the servers or the CA", a.can.MaxTTL.Hours(), want.Hours())
	}
	if !r.Findings.Backdates {
		a.note("the CA does not backdate certificates by 5m, so hosts with slow clocks will reject new certificates: " +
			"in Vault, set not_before_duration=5m on the role; the leader checks again every hour and when it restarts")
	}
	return a, nil
}

func (a *Authority) note(format string, args ...any) {
	a.can.Notes = append(a.can.Notes, fmt.Sprintf(format, args...))
}

// Root returns the root certificate. The caller must not modify it.
func (a *Authority) Root() *x509.Certificate { return a.issuers[len(a.issuers)-1] }

// Expires returns when the root expires and when the authority can no longer sign. For an external CA, this is as of the last Renew.
func (a *Authority) Expires() (root, issuer time.Time) {
	return a.Root().NotAfter, a.issuers.NotAfter()
}

// Capabilities returns the authority's capabilities. The caller must not modify the notes.
func (a *Authority) Capabilities() Capabilities { return a.can }

// External reports whether signing depends on another system.
func (a *Authority) External() bool { return a.backend != nil }

// Check verifies that this server can reach an external CA, and keeps its credentials alive. Each server calls it twice a minute.
func (a *Authority) Check(ctx context.Context) error {
	if a.backend == nil {
		return nil
	}
	return a.backend.Check(ctx)
}
