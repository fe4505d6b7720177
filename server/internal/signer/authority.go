// Package signer holds what one running server needs from the CA: an Authority that signs with the CA in the newest state, and the server's
// own certificate. Storing and rotating the CA is the job of server/pki.
package signer

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/provider"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/failpoint"
	"github.com/meshd/meshd/server/pki"
	"github.com/meshd/meshd/server/pki/rotation"
	"github.com/meshd/meshd/server/state"
)

// crossFor is how long after a root rotation host certificates still include the cross-signed certificate. Server certificates include it
// until the next rotation, for clients that trust only the old root.
const crossFor = time.Hour

// ErrTrustDomain indicates that the stored trust domain differs from the configured one.
var ErrTrustDomain = errors.New("trust domain can't be changed")

var errNoAuthority = errors.New("the certificate authority is not initialized yet")

// Authority signs with the CA of the newest state: a caller that has seen a snapshot of the state gets
// the CA of that snapshot, or of a newer one. It implements ca.Authority.
type Authority struct {
	factory provider.Factory
	state   *state.State
	log     *slog.Logger
	now     atomic.Pointer[opened]

	mu     sync.Mutex                     // held while another CA is opened
	seen   atomic.Pointer[state.Snapshot] // the snapshot last checked for a new CA; stored after the now field
	failed string                         // the logged reason why seen's CA is unusable
}

type opened struct {
	signer *provider.Authority
	trust  rotation.Trust
	bundle ca.Bundle
	cross  *x509.Certificate // nil if there is none
	pins   []ca.Bundle
	raw    string
}

var _ ca.Authority = (*Authority)(nil)

// NewAuthority returns an Authority that opens the CAs in st with factory. It can't sign until Open succeeds.
func NewAuthority(factory provider.Factory, st *state.State, log *slog.Logger) *Authority {
	return &Authority{factory: factory, state: st, log: log}
}

// Sign implements ca.Authority.
func (a *Authority) Sign(ctx context.Context, req ca.SignRequest) (ca.Chain, error) {
	o := a.current()
	if o == nil {
		return nil, errNoAuthority
	}
	return o.sign(ctx, req)
}

func (o *opened) sign(ctx context.Context, req ca.SignRequest) (ca.Chain, error) {
	failpoint.Point(failpoint.CASignBefore)
	chain, err := o.signer.Sign(ctx, req)
	failpoint.Point(failpoint.CASignAfter)
	// A connection ends as soon as any certificate in its chain expires.
	if r := o.trust.Rotation; err == nil && o.cross != nil && !o.cross.NotAfter.Before(chain[0].NotAfter) &&
		(req.ID.Kind == spiffe.KindServer || r.Running() || time.Since(r.Since) < crossFor) {
		chain = append(slices.Clip(chain), o.cross)
	}
	return chain, err
}

// Roots implements ca.Authority.
func (a *Authority) Roots(context.Context) (ca.Bundle, error) {
	o := a.current()
	if o == nil {
		return ca.Bundle{}, errNoAuthority
	}
	return o.bundle, nil
}

// Bundle is like Roots, but instead of an error it returns the zero Bundle, which trusts no certificate.
func (a *Authority) Bundle() ca.Bundle {
	if o := a.current(); o != nil {
		return o.bundle
	}
	return ca.Bundle{}
}

// current returns the latest snapshot's CA, or nil before Open. If that CA can't be opened, the previous one stays in use. The pointer changes
// only when the CA does.
func (a *Authority) current() *opened {
	if a.now.Load() == nil || a.seen.Load() == a.state.Snapshot() {
		return a.now.Load()
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	snapshot := a.state.Snapshot() // not older than the one that another caller has opened
	err := a.Open(snapshot)
	a.seen.Store(snapshot)
	switch {
	case err == nil:
		a.failed = ""
	case err.Error() != a.failed:
		a.failed = err.Error()
		a.log.Error("cannot use the stored CA; still signing with the previous one", slog.Any("error", err))
	}
	return a.now.Load()
}

// Signer opens a stored CA, which must belong to this trust domain and be wrapped with the cluster key.
func (a *Authority) Signer(of rotation.Authority) (*provider.Authority, error) {
	stored, err := pki.Decode(of)
	if err != nil {
		return nil, err
	}
	if stored.TrustDomain != a.factory.TrustDomain {
		return nil, fmt.Errorf("open the CA: %w: the CA belongs to %q, but trust_domain is %q", ErrTrustDomain, stored.TrustDomain, a.factory.TrustDomain)
	}
	signer, err := a.factory.Open(stored)
	if err != nil {
		return nil, fmt.Errorf("open the CA (check that cluster_key_file contains this cluster's key): %w", err)
	}
	return signer, nil
}

// Open opens a snapshot's CA if it differs from the current one.
func (a *Authority) Open(snapshot *state.Snapshot) error {
	record, ok := state.Trusts.Get(snapshot, state.Singleton{})
	if first, _ := state.Authorities.Get(snapshot, provider.Builtin); !ok {
		record.Raw = first.Raw
	}
	before := a.now.Load()
	if before != nil && before.raw == string(record.Raw) {
		return nil
	}
	t, err := pki.Load(snapshot)
	o := &opened{trust: t, pins: t.Pins(a.factory.TrustDomain), raw: string(record.Raw)}
	if err == nil {
		o.bundle, err = t.Bundle(a.factory.TrustDomain)
	}
	if err == nil && t.Signer.Cross != nil {
		o.cross, err = x509.ParseCertificate(t.Signer.Cross)
	}
	if err != nil {
		return fmt.Errorf("open the CA: %w", err)
	}
	if before != nil && slices.Equal(before.trust.Signer.State, t.Signer.State) {
		o.signer = before.signer // reuse its connections and login
	} else if o.signer, err = a.Signer(t.Signer); err != nil {
		return err
	}
	a.now.Store(o)
	return nil
}

// changed returns a channel that is closed when the CA may have changed since the given snapshot.
func (a *Authority) changed(after *state.Snapshot) <-chan struct{} {
	return a.state.ChangedIn(after, state.Trusts.Kind(), state.Authorities.Kind())
}

// Run watches the state until ctx is done, so that an unusable CA is logged before it is needed.
func (a *Authority) Run(ctx context.Context) error {
	for {
		snapshot := a.state.Snapshot()
		a.current()
		select {
		case <-ctx.Done():
			return nil
		case <-a.changed(snapshot):
		}
	}
}
