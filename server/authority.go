package server

import (
	"context"
	"crypto/tls"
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

var errNoAuthority = errors.New("the certificate authority is not initialized yet")

// authority signs with the CA of the newest state: a caller that has seen a snapshot of the state gets
// the CA of that snapshot, or of a newer one. It implements ca.Authority.
type authority struct {
	config Config
	state  *state.State
	key    ca.Wrapper
	log    *slog.Logger
	now    atomic.Pointer[opened]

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

var _ ca.Authority = (*authority)(nil)

func newAuthority(config Config, st *state.State, key ca.Wrapper, log *slog.Logger) *authority {
	return &authority{config: config, state: st, key: key, log: log}
}

// Sign implements ca.Authority.
func (a *authority) Sign(ctx context.Context, req ca.SignRequest) (ca.Chain, error) {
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
func (a *authority) Roots(context.Context) (ca.Bundle, error) {
	o := a.current()
	if o == nil {
		return ca.Bundle{}, errNoAuthority
	}
	return o.bundle, nil
}

// Bundle is like Roots, but instead of an error it returns the zero Bundle, which trusts no certificate.
func (a *authority) Bundle() ca.Bundle {
	if o := a.current(); o != nil {
		return o.bundle
	}
	return ca.Bundle{}
}

// current returns the latest snapshot's CA, or nil before open. If that CA can't be opened, the previous one stays in use. The pointer changes
// only when the CA does.
func (a *authority) current() *opened {
	if a.now.Load() == nil || a.seen.Load() == a.state.Snapshot() {
		return a.now.Load()
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	snapshot := a.state.Snapshot() // not older than the one that another caller has opened
	err := a.open(snapshot)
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

func (a *authority) factory() provider.Factory {
	return provider.Factory{Config: a.config.CA, TrustDomain: a.config.TrustDomain, Key: a.key}
}

// signer opens a stored CA, which must belong to this trust domain and be wrapped with the cluster key.
func (a *authority) signer(of rotation.Authority) (*provider.Authority, error) {
	stored, err := pki.Decode(of)
	if err != nil {
		return nil, err
	}
	if stored.TrustDomain != a.config.TrustDomain {
		return nil, fmt.Errorf("open the CA: %w: the CA belongs to %q, but trust_domain is %q", ErrTrustDomain, stored.TrustDomain, a.config.TrustDomain)
	}
	signer, err := a.factory().Open(stored)
	if err != nil {
		return nil, fmt.Errorf("open the CA (check that cluster_key_file contains this cluster's key): %w", err)
	}
	return signer, nil
}

// open opens a snapshot's CA if it differs from the current one.
func (a *authority) open(snapshot *state.Snapshot) error {
	record, ok := state.Trusts.Get(snapshot, state.Singleton{})
	if first, _ := state.Authorities.Get(snapshot, provider.Builtin); !ok {
		record.Raw = first.Raw
	}
	before := a.now.Load()
	if before != nil && before.raw == string(record.Raw) {
		return nil
	}
	t, err := pki.Load(snapshot)
	o := &opened{trust: t, pins: t.Pins(a.config.TrustDomain), raw: string(record.Raw)}
	if err == nil {
		o.bundle, err = t.Bundle(a.config.TrustDomain)
	}
	if err == nil && t.Signer.Cross != nil {
		o.cross, err = x509.ParseCertificate(t.Signer.Cross)
	}
	if err != nil {
		return fmt.Errorf("open the CA: %w", err)
	}
	if before != nil && slices.Equal(before.trust.Signer.State, t.Signer.State) {
		o.signer = before.signer // reuse its connections and login
	} else if o.signer, err = a.signer(t.Signer); err != nil {
		return err
	}
	a.now.Store(o)
	return nil
}

// changed returns a channel that is closed when the CA may have changed since the given snapshot.
func (a *authority) changed(after *state.Snapshot) <-chan struct{} {
	return a.state.ChangedIn(after, state.Trusts.Kind(), state.Authorities.Kind())
}

// run watches the state until ctx is done, so that an unusable CA is logged before it is needed.
func (a *authority) run(ctx context.Context) error {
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

// pinned returns the server's certificate with the roots that match pin, or nil if the mesh never used those roots or retired them too long
// ago.
func (l *leaf) pinned(pin ca.Hash) *tls.Certificate {
	p, current := l.now.Load(), l.authority.current()
	for _, roots := range current.pins {
		if p != nil && roots.Hash(l.id.TrustDomain) == pin {
			cert := p.leaf.TLSWithRoots(roots)
			cert.Certificate = slices.Concat(cert.Certificate, current.trust.Signer.CrossesTo(roots.Roots(l.id.TrustDomain)))
			return cert
		}
	}
	return nil
}

func (m *member) newPKI(own *leaf) pki.PKI {
	return pki.PKI{
		Server: m.name, State: m.state, Factory: m.authority.factory(), Log: m.log,
		Away: func(server string) bool { return server != m.name && m.leading() && !m.alive(server) },
		Current: func() bool {
			stored, err := pki.Load(m.state.Snapshot())
			p := own.now.Load()
			return err == nil && p != nil && p.by != nil && p.by.trust.Signer.Key == stored.Signer.Key
		},
		// Hosts would not trust servers restored from an earlier snapshot.
		Switched: func(ctx context.Context) {
			if err := m.extraSnapshot(ctx); err != nil && ctx.Err() == nil {
				m.log.ErrorContext(ctx, "no snapshot contains the new root certificate: run meshctl snapshot save FILE", slog.Any("error", err))
			}
		},
	}
}
