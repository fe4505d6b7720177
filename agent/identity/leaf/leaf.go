// Package leaf renews a host's leaf certificates: one for the node and one for each local service.
//
// Private keys are generated on the host and never leave it. A certificate is renewed halfway through
// its lifetime. If renewal fails, the old certificate stays in use until it expires, and an alarm is
// raised when a quarter of its lifetime remains. Certificates are saved to disk before they are used,
// so a restart does not require a server.
package leaf

import (
	"cmp"
	"context"
	"crypto/ecdsa"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/server/meshpb"
)

const (
	signTimeout = 10 * time.Second
	minBackoff  = time.Second
	maxBackoff  = time.Minute
	// A host with many services can request more leaves than the servers sign in one burst. It then waits pauseEach per
	// remaining leaf, clamped between minBackoff and maxPause. The servers' token bucket takes longer than that to
	// fill, so the wait wastes no capacity.
	pauseEach = 25 * time.Millisecond
	maxPause  = 10 * time.Second
	// gatherEach, multiplied by the number of identities, is how long new leaves are batched while more are
	// pending. Each change costs the agent and the proxy time proportional to the number of leaves.
	gatherEach = time.Millisecond
	// The alarm is raised when 1/alarmShare of a leaf's lifetime remains. By then, renewal has been failing for a quarter of the lifetime.
	alarmShare = 4
	// suffix is the extension of leaf files. Each contains a sealed PEM chain and key.
	suffix   = ".pem"
	nodeFile = "node" + suffix
)

// ErrIssued is wrapped when a server issues a certificate other than the one requested.
var ErrIssued = errors.New("the server issued an unusable certificate")

// Config configures a Manager.
type Config struct {
	Log *slog.Logger
	// Dir is where leaves are kept; nothing else may be in it.
	Dir statedir.Dir
	// Client returns a client for the current server, or nil if there is none, and a channel that is closed when that changes.
	Client func() (meshpb.MeshClient, <-chan struct{})
	// Bundle returns the roots that a new leaf must chain to.
	Bundle func() ca.Bundle
	// Outdated, if not nil, reports whether a leaf must be replaced early because it is revoked or its
	// root is being retired. Call Review when its results may have changed.
	Outdated func(*ca.Leaf) bool
	// Registering, if not nil, reports whether a registration has yet to reach the servers. Call Retry once it has.
	Registering func() bool
}

// Status is the state of one identity's leaf certificate.
type Status struct {
	ID spiffe.ID `json:"id"`
	// NotAfter is when the current leaf expires, or zero if there is none.
	NotAfter time.Time `json:"not_after,omitzero"`
	RenewAt  time.Time `json:"renew_at,omitzero"`
	// Alarm is set if there is no leaf, or if it has not been renewed after three quarters of its lifetime.
	Alarm bool `json:"alarm,omitzero"`
	// Outdated is set if the leaf is revoked or its root is being retired.
	Outdated bool `json:"outdated,omitzero"`
	// Refused is set if the server does not allow this host to have the identity. An earlier leaf stays in use until it expires.
	Refused bool   `json:"refused,omitzero"`
	Error   string `json:"error,omitempty"`
}

// Manager stores and renews a host's leaf certificates. It is safe for concurrent use.
type Manager struct {
	cfg     Config
	changed changes.Signal
	wake    changes.Signal // wakes Run

	mu      sync.Mutex
	entries map[spiffe.ID]*entry
	order   []*entry               // the values of entries, sorted by identity
	fresh   map[spiffe.ID]*ca.Leaf // on disk, and put into use by the next publish
	retired map[spiffe.ID]bool     // no longer wanted, but still on disk
	retries uint64                 // calls of Retry
}

// entry is one identity.
type entry struct {
	id spiffe.ID
	// wanted is false for a leaf that was loaded or adopted, until Want lists it.
	wanted bool

	leaf *ca.Leaf // nil if there is no valid leaf
	// notAfter and alarmAt are the leaf's. Reading them from hundreds of parsed certificates would be slow.
	notAfter, alarmAt time.Time
	renewAt           time.Time
	alarmed           bool
	outdated          bool
	// After a failure:
	key     *ecdsa.PrivateKey // reused for the next request, because the servers record every key
	err     string
	refused bool
	backoff time.Duration
	retryAt time.Time
}

// New returns a Manager without leaves.
func New(cfg Config) *Manager {
	return &Manager{cfg: cfg, entries: map[spiffe.ID]*entry{}, fresh: map[spiffe.ID]*ca.Leaf{}, retired: map[spiffe.ID]bool{}}
}

// Load reads the leaves on disk. It ignores damaged and expired ones, for which
// Run gets new ones. An error means that the directory can't be read.
func (m *Manager) Load() error {
	names, err := m.cfg.Dir.Names(suffix)
	if err != nil {
		return fmt.Errorf("load leaf certificates: %w", err)
	}
	for _, name := range names {
		data, err := m.cfg.Dir.Read(name)
		if errors.Is(err, statedir.ErrTooOpen) {
			return fmt.Errorf("load leaf certificates: %w", err)
		}
		var l *ca.Leaf
		if err == nil {
			l, err = ca.ParseLeafPEM(ca.NewSecret(data))
		}
		if err == nil && fileOf(l.ID()) != name {
			err = fmt.Errorf("the certificate belongs to %s", l.ID())
		}
		if err != nil {
			m.cfg.Log.Error("ignoring a saved certificate and requesting a new one", slog.String("file", m.cfg.Dir.Path(name)), slog.Any("error", err))
			continue
		}
		m.use(l)
	}
	return nil
}

// Adopt stores and uses the leaf that the host received when it joined, unless the current leaf is
// better. A leaf that is not outdated is better; otherwise the one that expires later is.
func (m *Manager) Adopt(l *ca.Leaf) error {
	if held := m.Leaf(l.ID()); held != nil {
		keep := !l.NotAfter().After(held.NotAfter())
		if outdated := m.outdated(l); outdated != m.outdated(held) {
			keep = outdated
		}
		if keep {
			return nil
		}
	}
	return m.Replace(l)
}

// Replace is like Adopt, but replaces the current leaf unconditionally.
func (m *Manager) Replace(l *ca.Leaf) error {
	if err := m.store(l); err != nil {
		return err
	}
	m.use(l)
	return nil
}

func (m *Manager) store(l *ca.Leaf) error {
	pem, err := l.PEM()
	if err != nil {
		return fmt.Errorf("save the certificate for %s: %w", l.ID(), err)
	}
	if err := m.cfg.Dir.Write(fileOf(l.ID()), pem.Reveal()); err != nil {
		return fmt.Errorf("save the certificate for %s: %w", l.ID(), err)
	}
	return nil
}

// use makes l the current leaf for its identity, unless it has expired.
func (m *Manager) use(l *ca.Leaf) {
	if !time.Now().Before(l.NotAfter()) {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.put(l.ID(), m.newEntry(l))
	delete(m.fresh, l.ID())
	delete(m.retired, l.ID())
	m.changed.Announce()
	m.wake.Announce()
}

// fileOf returns the name of an identity's file. The parts are DNS labels, so a dot
// separates them unambiguously.
func fileOf(id spiffe.ID) string {
	if id.Kind == spiffe.KindNode {
		return nodeFile
	}
	return "service." + id.Namespace + "." + id.Name + suffix
}

// Want replaces the set of identities that need leaves. All other leaves are dropped. They stay on disk until a server has recorded the
// removal, because a container that restarts during an outage can't get a new one.
func (m *Manager) Want(ids []spiffe.ID) {
	m.mu.Lock()
	retries := m.retries
	m.mu.Unlock()

	inSync := m.inSync()

	m.mu.Lock()
	defer m.mu.Unlock()

	changed := false
	for _, e := range m.order {
		changed = changed || !e.wanted
		e.wanted = false
	}
	for _, id := range ids {
		e := m.entries[id]
		if e == nil {
			e, changed = m.reinstate(id), true
			// The servers would reject the request until they have the registration, at which point Retry is called.
			if e.leaf == nil && id.Kind == spiffe.KindService && !inSync && m.retries == retries {
				e.retryAt = time.Now().Add(minBackoff)
			}
			m.put(id, e)
		}
		e.wanted = true
	}
	m.order = slices.DeleteFunc(m.order, func(e *entry) bool {
		if e.wanted {
			return false
		}

		delete(m.entries, e.id)
		delete(m.fresh, e.id)
		m.retired[e.id], changed = true, true

		return true
	})
	if inSync {
		m.deleteRetired()
	}
	if changed {
		m.changed.Announce()
		m.wake.Announce()
	}
}

// Retry makes Run retry failed requests immediately. Call it when something has changed on the servers.
func (m *Manager) Retry() {
	inSync := m.inSync()

	m.mu.Lock()
	defer m.mu.Unlock()
	if inSync {
		m.deleteRetired()
	}
	m.retries++
	for _, e := range m.order {
		if !e.retryAt.IsZero() {
			e.retryAt = time.Time{}
			m.wake.Announce()
		}
	}
}

func (m *Manager) newEntry(l *ca.Leaf) *entry {
	e := &entry{outdated: m.outdated(l), renewAt: l.RenewAt(rand.Float64())} //nolint:gosec // jitter, not security-sensitive
	e.setLeaf(l)

	return e
}

func (e *entry) setLeaf(l *ca.Leaf) {
	e.leaf, e.notAfter, e.alarmAt, e.alarmed = l, l.NotAfter(), alarmAt(l), false
}

func (m *Manager) outdated(l *ca.Leaf) bool {
	return l != nil && m.cfg.Outdated != nil && m.cfg.Outdated(l)
}

// Review makes Run replace the leaves that are now outdated. They stay in use until they are replaced.
func (m *Manager) Review() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, e := range m.entries {
		e.outdated, e.retryAt = m.outdated(e.leaf), time.Time{}
	}
	m.changed.Announce()
	m.wake.Announce()
}

// RenewServices makes Run replace the leaves of all services now. They stay in use until they are replaced.
func (m *Manager) RenewServices() {
	m.mu.Lock()
	defer m.mu.Unlock()

	for id, e := range m.entries {
		if id.Kind == spiffe.KindService {
			e.renewAt = time.Now()
		}
	}

	m.wake.Announce()
}

// Leaf returns the valid leaf of an identity, nil if there is none.
func (m *Manager) Leaf(id spiffe.ID) *ca.Leaf {
	m.mu.Lock()
	defer m.mu.Unlock()
	if e := m.entries[id]; e != nil && e.leaf != nil && time.Now().Before(e.notAfter) {
		return e.leaf
	}
	return nil
}

// Services returns the valid leaves of services, sorted by identity: what the
// host's proxy presents.
func (m *Manager) Services() []*ca.Leaf {
	m.mu.Lock()
	defer m.mu.Unlock()
	var all []*ca.Leaf

	now := time.Now()
	for _, e := range m.order {
		if e.leaf != nil && e.id.Kind == spiffe.KindService && e.wanted && now.Before(e.notAfter) {
			all = append(all, e.leaf)
		}
	}
	return all
}

// put adds or replaces an identity's entry. m.mu is held.
func (m *Manager) put(id spiffe.ID, e *entry) {
	e.id = id

	if old := m.entries[id]; old != nil {
		e.wanted = old.wanted
		*old = *e

		return
	}

	at, _ := slices.BinarySearchFunc(m.order, id, func(a *entry, b spiffe.ID) int {
		return cmp.Or(cmp.Compare(a.id.Kind, b.Kind), strings.Compare(a.id.String(), b.String()))
	})
	m.entries[id], m.order = e, slices.Insert(m.order, at, e)
}

// Changed returns a channel that is closed when a leaf is added or removed, or a Status changes. Call it before reading them.
func (m *Manager) Changed() <-chan struct{} { return m.changed.Next() }

// Status returns the state of every wanted identity, services first.
func (m *Manager) Status() []Status { return m.list(func(*entry) bool { return true }) }

// Faulty is like Status, but returns only the identities that have an alarm or an expired leaf.
func (m *Manager) Faulty() []Status {
	now := time.Now()
	return m.list(func(e *entry) bool { return e.leaf == nil || e.alarmed || now.After(e.notAfter) })
}

func (m *Manager) list(include func(*entry) bool) []Status {
	m.mu.Lock()
	defer m.mu.Unlock()
	var all []Status
	for _, e := range m.order {
		if !e.wanted || !include(e) {
			continue
		}
		s := Status{ID: e.id, Refused: e.refused, Error: e.err, Alarm: e.leaf == nil || e.alarmed}
		if e.leaf != nil {
			s.NotAfter, s.RenewAt, s.Outdated = e.notAfter, e.renewAt, e.outdated
		}
		all = append(all, s)
	}
	return all
}

// Run renews leaves and gets missing ones until ctx ends. It returns nil. Call
// it once.
func (m *Manager) Run(ctx context.Context) error {
	for {
		wake := m.wake.Next()
		client, reconnected := m.cfg.Client()
		due, next := m.due(time.Now())
		if client != nil && len(due) > 0 {
			m.renewAll(ctx, client, due)
			if ctx.Err() == nil {
				continue
			}
		}
		select {
		case <-ctx.Done():
			return nil
		case <-reconnected:
			m.Retry()
		case <-wake:
		case <-time.After(next):
		}
	}
}

// due returns the identities to request now, the node's first, and the time until the next check. It
// also drops expired leaves and raises alarms.
func (m *Manager) due(now time.Time) ([]spiffe.ID, time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	next := now.Add(time.Hour)
	sooner := func(t time.Time) {
		if t.After(now) && t.Before(next) {
			next = t
		}
	}
	var due []spiffe.ID
	for _, e := range m.order {
		if !e.wanted {
			continue
		}
		m.expire(e, now)
		if e.leaf != nil {
			sooner(e.notAfter)
			sooner(e.alarmAt)
		}
		if now.Before(e.renewAt) && !e.outdated || now.Before(e.retryAt) {
			sooner(e.renewAt)
			sooner(e.retryAt)
			continue
		}
		due = append(due, e.id)
	}
	slices.Reverse(due)
	return due, next.Sub(now)
}

// expire drops a leaf that has expired, and raises the alarm before that happens.
// m.mu is held.
func (m *Manager) expire(e *entry, now time.Time) {
	switch {
	case e.leaf == nil:
	case !now.Before(e.notAfter):
		m.cfg.Log.Error("certificate expired and could not be renewed; this identity is unusable", slog.String("id", e.id.String()),
			slog.Time("not_after", e.notAfter), slog.String("error", e.err))
		e.leaf, e.renewAt = nil, time.Time{}
		m.changed.Announce()
	case !e.alarmed && !now.Before(e.alarmAt):
		m.cfg.Log.Error("certificate renewal has been failing for a quarter of the certificate's lifetime", slog.String("id", e.id.String()),
			slog.Time("not_after", e.notAfter), slog.String("error", e.err))
		e.alarmed = true
		m.changed.Announce()
	}
}

// alarmAt returns the time at which a quarter of the leaf's lifetime remains.
func alarmAt(l *ca.Leaf) time.Time {
	life := l.NotAfter().Sub(l.NotBefore().Add(ca.Backdate))
	return l.NotAfter().Add(-max(0, life) / alarmShare)
}
