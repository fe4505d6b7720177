package external

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/store"
)

const (
	// renewInterval is how often the lease is renewed.
	renewInterval = time.Second
	// leaveTimeout limits the attempt to release a key gracefully. The lease expires anyway.
	leaveTimeout = 2 * time.Second
	// conflictTimeout is how long another lease may hold this server's key: Consul's TTL, which is
	// longer than etcd's.
	conflictTimeout = 10 * time.Second
)

// Server is a server that uses the store.
type Server struct {
	Name string `json:"name"`
	// Address is host:port for the other servers.
	Address string `json:"address,omitempty"`
}

// holder is the value of a key that lasts as long as a lease.
type holder struct {
	Server

	Lease string `json:"lease"`
}

func (m *meta) holder(key string) (h holder, ok bool) {
	ok = json.Unmarshal(m.pairs[key].Value, &h) == nil
	return h, ok
}

// lease is one uninterrupted registration of this server.
type lease struct {
	id string
	// valid is canceled before the store can expire the lease.
	valid context.Context //nolint:containedctx // the lifetime of the lease
}

func (e *Engine) ownKey() string { return serversPrefix + e.config.Self.Name }

// Servers returns the registered servers, sorted by name, and the leader's name, as last read from the store.
func (e *Engine) Servers() (servers []Server, leader string) {
	m := e.view.Load().meta
	for _, key := range slices.Sorted(maps.Keys(m.pairs)) {
		if !strings.HasPrefix(key, serversPrefix) {
			continue
		}
		if h, ok := m.holder(key); ok {
			servers = append(servers, h.Server)
		}
	}
	h, _ := m.holder(leaderKey)
	return servers, h.Name
}

// Unregistered returns the reason that other servers can't find this one in the store, or nil if they can or soon will.
func (e *Engine) Unregistered() error { return e.view.Load().unregistered }

// register keeps this server registered, acquiring a new lease whenever one is lost.
func (e *Engine) register(ctx context.Context) {
	var blocked time.Time // start of the current run of conflicts
	backoff := newLoopBackoff(probeInterval, maxCostlyPause)
	for ; e.waitFor(ctx, (*view).usable); backoff.wait(ctx) {
		err := e.hold(ctx, e.view.Load())
		if ctx.Err() != nil {
			continue
		}
		if errors.Is(err, store.ErrConflict) {
			if blocked = cmp.Or(blocked, time.Now()); time.Since(blocked) < conflictTimeout {
				continue // Consul imposes a lock delay after a session ends
			}
			err = fmt.Errorf("another client holds the key %s under the cluster's prefix: stop that client, or delete the key", e.ownKey())
		} else {
			blocked = time.Time{}
		}
		if e.Unregistered() == nil {
			e.log.WarnContext(ctx, "this server is not registered in the store; retrying", slog.Any("error", err))
		}
		e.update(func(v *view) { v.unregistered = err })
	}
}

// hold registers this server under a new lease, and renews the lease until it is lost.
func (e *Engine) hold(ctx context.Context, v *view) error {
	granting, stop := within(ctx, v.link.reads, callTimeout)
	defer stop()
	// This process owns the address now, so the holder is either dead or this process.
	if old, ok := v.meta.holder(e.ownKey()); ok && old.Server == e.config.Self {
		if err := v.link.Revoke(granting, old.Lease); err != nil {
			return err
		}
	}
	asked := time.Now()
	id, ttl, err := v.link.Grant(granting)
	if err != nil {
		return err
	}
	valid, expire := context.WithCancel(ctx)
	expiry := time.AfterFunc(ttl-time.Since(asked), expire)
	defer expiry.Stop()
	revision, err := e.acquire(valid, e.ownKey(), id)
	defer e.leave(ctx, id, revision)
	defer expire()
	if err != nil {
		return err
	}
	e.update(func(v *view) { v.lease, v.unregistered = &lease{id: id, valid: valid}, nil })
	signal(e.suspect) // so that Servers includes this server soon
	for since := time.Now(); retry.Sleep(valid, renewInterval); {
		v, asked := e.view.Load(), time.Now()
		renewing, stop := within(valid, v.link.reads, probeTimeout)
		err := v.link.Renew(renewing, id)
		stop()
		if errors.Is(err, ErrLeaseLost) || v.meta.lacks(e.ownKey(), revision, since) {
			break
		}
		if err == nil {
			expiry.Reset(ttl - time.Since(asked))
		}
	}
	return ErrLeaseLost
}

// lacks reports whether m shows that a key acquired at revision has been lost. Only a read that started after since can show that.
func (m *meta) lacks(key string, revision uint64, since time.Time) bool {
	return m.asked.After(since) && m.pairs[key].ModRevision != revision
}

// leave deregisters this server, so that the others needn't wait for its lease to expire.
func (e *Engine) leave(ctx context.Context, id string, revision uint64) {
	e.update(func(v *view) { v.lease = nil })
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), leaveTimeout)
	defer cancel()
	for e.Leading() { // the next leader must not start before this one has stopped
		if !retry.Sleep(ctx, retryPause/10) {
			return
		}
	}
	if revision != 0 {
		e.release(ctx, e.ownKey(), revision)
	}
	_ = e.view.Load().link.Revoke(ctx, id) // on failure, the lease expires
}

// acquire creates a key under a lease.
func (e *Engine) acquire(ctx context.Context, key, lease string) (revision uint64, err error) {
	value, _ := json.Marshal(holder{Server: e.config.Self, Lease: lease}) // marshaling strings can't fail
	return e.write(ctx, Write{Checks: []store.Check{{Key: key}}, Ops: []store.Op{{Key: key, Value: value}}, Lease: lease})
}

// release deletes an acquired key. Unlike the end of its lease, this triggers no lock delay.
func (e *Engine) release(ctx context.Context, key string, revision uint64) {
	w := Write{Checks: []store.Check{{Key: key, ModRevision: revision}}, Ops: []store.Op{{Key: key, Delete: true}}}
	_, _ = e.view.Load().link.Write(ctx, w) // on failure, the key expires with the lease
}

// Leading reports whether Lead's function is running.
func (e *Engine) Leading() bool { return e.claim.Load() != 0 }

// Lead implements store.Engine. The leader is the server that created leaderKey under its lease.
func (e *Engine) Lead(ctx context.Context, fn func(context.Context) error) error {
	if !e.campaigning.CompareAndSwap(false, true) {
		return store.ErrLeading
	}
	defer e.campaigning.Store(false)
	backoff := newLoopBackoff(retryPause, maxRetryPause)
	for e.ended(ctx) == nil {
		v, err := e.await(ctx, func(v *view) bool {
			h, taken := v.meta.holder(leaderKey)
			return v.usable() && v.lease != nil && (!taken || h.Lease == v.lease.id)
		})
		if err != nil {
			retry.Sleep(ctx, retryPause) // nothing was sent
			continue
		}
		if kept, err := e.campaign(ctx, v.lease, fn); kept {
			return err
		}
		backoff.wait(ctx)
	}
	if ctx.Err() != nil {
		return nil // canceled by the caller
	}
	return store.ErrClosed
}

// campaign runs fn if it wins. It reports whether fn returned before the leadership was lost.
func (e *Engine) campaign(ctx context.Context, l *lease, fn func(context.Context) error) (kept bool, err error) {
	_, _ = e.acquire(ctx, leaderKey, l.id) // the read below reveals the result, even if the outcome is unknown
	m, err := e.readMeta(ctx)
	if err != nil {
		return false, err
	}
	if h, _ := m.holder(leaderKey); h.Lease != l.id || l.valid.Err() != nil {
		return false, nil
	}
	claim, since := m.pairs[leaderKey].ModRevision, time.Now()
	term, lost := context.WithCancel(ctx)
	defer lost()
	defer context.AfterFunc(l.valid, lost)() //nolint:contextcheck // either context ends the term
	go func() {
		defer lost()
		for v := e.view.Load(); !v.meta.lacks(leaderKey, claim, since); v = e.view.Load() {
			select {
			case <-v.next:
			case <-term.Done():
				return
			}
		}
	}()
	e.log.InfoContext(ctx, "this server is now the leader")
	e.claim.Store(claim)
	err = fn(term)
	kept = term.Err() == nil && l.valid.Err() == nil
	e.claim.Store(0)
	resigning, stop := context.WithTimeout(context.WithoutCancel(ctx), leaveTimeout)
	defer stop()
	e.release(resigning, leaderKey, claim)
	return kept, err
}
