package server

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/builtin"
	"github.com/meshd/meshd/server/fault"
	"github.com/meshd/meshd/server/state"
)

// renewInterval is how often the leader checks whether the CA's intermediate is due. It is replaced at
// half of its life of a year.
const renewInterval = time.Hour

var errNoAuthority = errors.New("the certificate authority is not open yet")

// authority signs with the CA of the newest state: a caller that has seen a snapshot of the state gets
// the CA of that snapshot, or of a newer one. It implements ca.Authority.
type authority struct {
	config Config
	state  *state.State
	key    ca.ClusterKey
	log    *slog.Logger
	now    atomic.Pointer[opened]

	mu     sync.Mutex                     // held while another CA is opened
	seen   atomic.Pointer[state.Snapshot] // the snapshot that now belongs to; set after now
	failed string                         // why the CA of seen can't be used, as it was logged
}

type opened struct {
	signer *builtin.Authority
	bundle ca.Bundle
	raw    string
}

var _ ca.Authority = (*authority)(nil)

func newAuthority(config Config, st *state.State, key ca.ClusterKey, log *slog.Logger) *authority {
	return &authority{config: config, state: st, key: key, log: log}
}

// Sign implements ca.Authority.
func (a *authority) Sign(ctx context.Context, req ca.SignRequest) (ca.Chain, error) {
	o := a.current() //nolint:contextcheck // opening does no I/O
	if o == nil {
		return nil, errNoAuthority
	}
	return o.sign(ctx, req)
}

func (o *opened) sign(ctx context.Context, req ca.SignRequest) (ca.Chain, error) {
	fault.Point(fault.CASignBefore)
	chain, err := o.signer.Sign(ctx, req)
	fault.Point(fault.CASignAfter)
	return chain, err //nolint:wrapcheck // the authority's own words
}

// Roots implements ca.Authority.
func (a *authority) Roots(context.Context) (ca.Bundle, error) {
	o := a.current() //nolint:contextcheck // opening does no I/O
	if o == nil {
		return ca.Bundle{}, errNoAuthority
	}
	return o.bundle, nil
}

// Bundle is Roots without an error: the zero Bundle trusts no certificate.
func (a *authority) Bundle() ca.Bundle {
	if o := a.current(); o != nil {
		return o.bundle
	}
	return ca.Bundle{}
}

// current returns the CA of the newest snapshot, nil before open. If it can't be opened, the previous
// one stays. The same CA is the same pointer.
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
		a.log.Error("the stored CA can't be used; signing goes on with the one before", slog.Any("error", err))
	}
	return a.now.Load()
}

// signer opens a stored CA, which must be of this trust domain and wrapped under this cluster's key.
func (a *authority) signer(record state.Record[json.RawMessage]) (*builtin.Authority, error) {
	stored, err := decodeAuthority(record)
	if err != nil {
		return nil, err
	}
	if stored.TrustDomain != a.config.TrustDomain {
		return nil, fmt.Errorf("open the CA: %w: it is that of %q, and trust_domain is %q", ErrTrustDomain, stored.TrustDomain, a.config.TrustDomain)
	}
	signer, err := builtin.Open(stored, a.key, a.config.CA.Lifetimes())
	if err != nil {
		return nil, fmt.Errorf("open the CA; is cluster_key_file that of this cluster? %w", err)
	}
	return signer, nil
}

// open opens the CA of a snapshot, if it is another one.
func (a *authority) open(snapshot *state.Snapshot) error {
	record, ok := state.Authorities.Get(snapshot, ProviderBuiltin)
	if !ok {
		return fmt.Errorf("open the CA: %w: the store has none", builtin.ErrState)
	}
	if o := a.now.Load(); o != nil && o.raw == string(record.Raw) {
		return nil
	}
	signer, err := a.signer(record)
	if err != nil {
		return err
	}
	bundle, err := signer.Roots(context.Background())
	if err != nil {
		return fmt.Errorf("open the CA: %w", err)
	}
	a.now.Store(&opened{signer: signer, bundle: bundle, raw: string(record.Raw)})
	return nil
}

func decodeAuthority(record state.Record[json.RawMessage]) (builtin.State, error) {
	var stored builtin.State
	if err := errors.Join(record.Err, json.Unmarshal(record.Raw, &stored)); err != nil {
		return stored, fmt.Errorf("decode the CA: %w", err)
	}
	return stored, nil
}

// run follows the state until ctx ends, so that a CA that can't be used is logged before it is needed.
func (a *authority) run(ctx context.Context) error {
	for {
		snapshot := a.state.Snapshot()
		a.current() //nolint:contextcheck // opening does no I/O
		select {
		case <-ctx.Done():
			return nil
		case <-a.state.Changed(snapshot):
		}
	}
}

// renew keeps the intermediate fresh. It checks at an interval, and after a restore has brought another
// CA. Only the server that leads runs it.
func (a *authority) renew(ctx context.Context) error {
	tick := time.NewTicker(renewInterval)
	defer tick.Stop()
	for {
		seen := a.current() //nolint:contextcheck // opening does no I/O
		if err := a.renewOnce(ctx); err != nil && ctx.Err() == nil {
			a.log.WarnContext(ctx, "the CA's intermediate could not be renewed; trying again", slog.Any("error", err))
		}
		for due := false; !due; {
			snapshot := a.state.Snapshot()
			if a.current() != seen { //nolint:contextcheck // opening does no I/O
				break
			}
			select {
			case <-ctx.Done():
				return nil
			case <-tick.C:
				due = true
			case <-a.state.Changed(snapshot):
			}
		}
	}
}

func (a *authority) renewOnce(ctx context.Context) error {
	_, err := a.state.Update(ctx, func(tx *state.Tx) error { //nolint:contextcheck // making a certificate does no I/O
		record, ok := state.Authorities.Get(tx, ProviderBuiltin)
		if !ok {
			return fmt.Errorf("renew the CA: %w: the store has none", builtin.ErrState)
		}
		stored, err := decodeAuthority(record)
		if err != nil {
			return err
		}
		renewed, due, err := builtin.Renew(stored, a.key, time.Now())
		if err != nil || !due {
			return err //nolint:wrapcheck // the authority's own words
		}
		raw, err := json.Marshal(renewed)
		if err != nil {
			return fmt.Errorf("renew the CA: encode it: %w", err)
		}
		return state.Authorities.PutRaw(tx, ProviderBuiltin, raw)
	})
	return err //nolint:wrapcheck // says what was done
}
