package leaf

import (
	"cmp"
	"context"
	"crypto/ecdsa"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/meshpb"
)

// renewAll requests leaves, stopping at a rejection that would also apply to the remaining ones.
func (m *Manager) renewAll(ctx context.Context, client meshpb.MeshClient, due []spiffe.ID) {
	defer m.publish()
	var publishAt time.Time
	for i, id := range due {
		m.mu.Lock()
		retries, gather := m.retries, time.Duration(len(m.entries))*gatherEach
		m.mu.Unlock()
		err := m.renew(ctx, client, id, retries)
		if now := time.Now(); !now.Before(publishAt) { // use a timer, because the next request may hang
			publishAt = now.Add(gather)
			defer time.AfterFunc(gather, m.publish).Stop()
		}
		if m.postpone(due[i:], err, retries) {
			return
		}
	}
}

// publish puts the fresh leaves into use, and signals Changed for them and for any recorded errors.
func (m *Manager) publish() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for id, l := range m.fresh {
		next := m.newEntry(l)
		if next.outdated || !next.renewAt.After(time.Now()) { // renewing immediately would produce no better leaf
			next.backoff = m.entries[id].backoff
			next.wait()
		}
		m.put(id, next)
	}
	clear(m.fresh)
	m.changed.Announce()
}

// postpone delays all remaining requests if the rejection of the first also applies to them, and
// reports whether it does. retries is the value of m.retries before that request.
func (m *Manager) postpone(left []spiffe.ID, refusal error, retries uint64) bool {
	reason, _ := meshpb.ReasonOf(refusal)
	tooMany := reason == meshpb.ReasonTooMany
	// Refused requests count against the servers' limit.
	early := reason == meshpb.ReasonNotRegistered && m.cfg.Registering != nil && m.cfg.Registering()
	if !tooMany && !early {
		return false
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.retries != retries {
		return true // the cause may have cleared, so Run starts over
	}
	pause := minBackoff
	if tooMany {
		pause = min(max(pause, time.Duration(len(left))*pauseEach), maxPause)
	}
	retryAt := time.Now().Add(pause)
	for _, id := range left {
		switch e := m.entries[id]; {
		case e == nil || e.retryAt.After(retryAt):
		case tooMany:
			e.retryAt, e.err = retryAt, status.Convert(refusal).Message()
		case e.leaf == nil:
			e.retryAt = retryAt
		}
	}
	return true
}

// renew asks for one leaf. It records the result for publish, and returns the error.
func (m *Manager) renew(ctx context.Context, client meshpb.MeshClient, id spiffe.ID, retries uint64) error {
	m.mu.Lock()
	key, err := m.keyFor(id)
	m.mu.Unlock()
	var l *ca.Leaf
	if err == nil {
		l, err = m.request(ctx, client, id, key)
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if err == nil {
		err = m.store(l)
	}
	if err == nil {
		m.cfg.Log.InfoContext(ctx, "received a new certificate", slog.String("id", id.String()), slog.Time("not_after", l.NotAfter()))
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	e := m.entries[id]
	if e == nil {
		return nil // no longer wanted
	}
	if err != nil && l != nil && (e.leaf == nil || e.alarmed || e.outdated) {
		// The write failed, and the old leaf is missing, outdated or about to expire. A leaf that won't survive a
		// restart is better than none. Run keeps retrying until one is on disk.
		e.setLeaf(l)
	}
	if err == nil {
		m.fresh[id] = l
		return nil
	}
	if errors.Is(err, ca.ErrRevoked) {
		e.key = nil
	}
	reason, _ := meshpb.ReasonOf(err)
	switch {
	case e.err == status.Convert(err).Message():
	case status.Code(err) == codes.Canceled: // the agent is reconnecting with the node's new leaf
	case reason == meshpb.ReasonNotRegistered && e.leaf == nil:
		// Retry is called once the service is registered.
		m.cfg.Log.DebugContext(ctx, "cannot get a certificate until the service is registered", slog.String("id", id.String()))
	default:
		m.cfg.Log.WarnContext(ctx, "certificate request failed; any existing certificate remains in use until it expires", slog.String("id", id.String()),
			slog.Any("error", err), slog.Bool("have_old", e.leaf != nil))
	}
	e.err, e.refused = status.Convert(err).Message(), reason == meshpb.ReasonNotPermitted
	if m.retries != retries { // the cause may have cleared since the request was sent
		m.wake.Announce()
	} else {
		e.wait()
	}
	return err
}

// wait delays the next request with exponential backoff.
func (e *entry) wait() {
	e.backoff = retry.Double(e.backoff, minBackoff, maxBackoff)
	e.retryAt = time.Now().Add(retry.Spread(e.backoff))
}

// keyFor returns the key for the next leaf of an identity. m.mu is held.
func (m *Manager) keyFor(id spiffe.ID) (key *ecdsa.PrivateKey, err error) {
	e := cmp.Or(m.entries[id], &entry{})
	if e.key == nil {
		e.key, err = ca.GenerateKey()
	}
	return e.key, err
}

// request gets a leaf for a key.
func (m *Manager) request(ctx context.Context, client meshpb.MeshClient, id spiffe.ID, key *ecdsa.PrivateKey) (*ca.Leaf, error) {
	ctx, cancel := context.WithTimeout(ctx, signTimeout)
	defer cancel()
	csr, err := ca.NewCSR(key)
	if err != nil {
		return nil, err
	}
	resp, err := client.Sign(ctx, &meshpb.SignRequest{Id: id.String(), Csr: csr})
	if err != nil {
		return nil, err
	}
	l, err := ca.ParseIssued(m.cfg.Bundle(), resp.GetChain(), key, id)
	if err != nil {
		return nil, fmt.Errorf("%w for %s: %w", ErrIssued, id, err)
	}
	return l, nil
}
