// Package leaf renews the certificates of a host: the node's, and one for each
// service that runs here.
//
// Keys are made here and go nowhere but to the host's own proxy. A leaf is
// renewed at half of its life. While that fails, the old one stays in use until
// it expires, and when a quarter of its life is left there is an alarm. Leaves
// are on disk before they are used, so that a restart needs no server.
package leaf

import (
	"cmp"
	"context"
	"crypto/ecdsa"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/agent/changes"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/server/meshpb"
)

const (
	signTimeout = 10 * time.Second
	minBackoff  = time.Second
	maxBackoff  = time.Minute
	// alarmShare is the part of a leaf's life that is left when the alarm is
	// raised: renewal has failed for a quarter of it by then.
	alarmShare = 4
	// suffix of the files; each holds a sealed PEM of chain and key.
	suffix   = ".pem"
	nodeFile = "node" + suffix
)

// ErrIssued is wrapped when a server issued another certificate than was asked for.
var ErrIssued = errors.New("the server issued an unusable certificate")

// Config is what a Manager needs.
type Config struct {
	Log *slog.Logger
	// Dir is where leaves are kept; nothing else may be in it.
	Dir statedir.Dir
	// Client returns a client of the server to ask, nil while there is none, and
	// a channel that is closed when that changes.
	Client func() (meshpb.MeshClient, <-chan struct{})
	// Bundle returns the roots that a new leaf must chain to.
	Bundle func() ca.Bundle
	// Outdated, unless nil, reports whether a leaf must be replaced before its time: it is revoked,
	// or its root is leaving. Call Review when the answers may have changed.
	Outdated func(*ca.Leaf) bool
}

// Status is the state of one identity's leaf.
type Status struct {
	ID spiffe.ID `json:"id"`
	// NotAfter is the end of the leaf in use; zero: there is none.
	NotAfter time.Time `json:"not_after,omitzero"`
	RenewAt  time.Time `json:"renew_at,omitzero"`
	// Alarm says that renewal failed until three quarters of the leaf's life
	// were over, or that there is no leaf.
	Alarm bool `json:"alarm,omitzero"`
	// Outdated says that the leaf is revoked, or that its root is leaving.
	Outdated bool `json:"outdated,omitzero"`
	// Refused says that the server does not allow this host the identity. An
	// earlier leaf stays in use until it expires.
	Refused bool   `json:"refused,omitzero"`
	Error   string `json:"error,omitempty"`
}

// Manager holds the leaves of a host. It is safe for concurrent use.
type Manager struct {
	cfg     Config
	changed changes.Signal
	wake    changes.Signal // Run looks again

	mu      sync.Mutex
	entries map[spiffe.ID]*entry
	wanted  map[spiffe.ID]bool
	retries uint64 // calls of Retry
}

// entry is one identity.
type entry struct {
	leaf     *ca.Leaf // nil: none that is valid
	renewAt  time.Time
	alarmed  bool
	outdated bool
	// After a failure:
	key     *ecdsa.PrivateKey // the next request has the same one, as the servers record each key
	err     string
	refused bool
	backoff time.Duration
	retryAt time.Time
}

// New returns a Manager without leaves.
func New(cfg Config) *Manager {
	return &Manager{cfg: cfg, entries: map[spiffe.ID]*entry{}, wanted: map[spiffe.ID]bool{}}
}

// Load reads the leaves on disk. It ignores damaged and expired ones, for which
// Run gets new ones. An error means that the directory can't be read.
func (m *Manager) Load() error {
	names, err := m.cfg.Dir.Names(suffix)
	if err != nil {
		return fmt.Errorf("load leaves: %w", err)
	}
	for _, name := range names {
		data, err := m.cfg.Dir.Read(name)
		if errors.Is(err, statedir.ErrTooOpen) {
			return fmt.Errorf("load leaves: %w", err)
		}
		var l *ca.Leaf
		if err == nil {
			l, err = ca.ParseLeafPEM(ca.NewSecret(data))
		}
		if err == nil && fileOf(l.ID()) != name {
			err = fmt.Errorf("it belongs to %s", l.ID())
		}
		if err != nil {
			m.cfg.Log.Error("a kept certificate is ignored, a new one will be asked for", slog.String("file", m.cfg.Dir.Path(name)), slog.Any("error", err))
			continue
		}
		m.use(l)
	}
	return nil
}

// Adopt takes the leaf that the host got by joining and keeps it on disk, unless
// the present one is the better one: not outdated, or else valid for longer.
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

// Replace is Adopt whatever the present leaf is.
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
		return fmt.Errorf("keep the certificate of %s: %w", l.ID(), err)
	}
	if err := m.cfg.Dir.Write(fileOf(l.ID()), pem.Reveal()); err != nil {
		return fmt.Errorf("keep the certificate of %s: %w", l.ID(), err)
	}
	return nil
}

// use puts a leaf in use unless it has expired.
func (m *Manager) use(l *ca.Leaf) {
	if !time.Now().Before(l.NotAfter()) {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.entries[l.ID()] = m.newEntry(l)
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

// Want replaces the set of identities that need leaves. All other leaves are
// dropped, from disk, too.
func (m *Manager) Want(ids []spiffe.ID) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.wanted = make(map[spiffe.ID]bool, len(ids))
	for _, id := range ids {
		m.wanted[id] = true
		if m.entries[id] == nil {
			m.entries[id] = &entry{}
		}
	}
	for id := range m.entries {
		if m.wanted[id] {
			continue
		}
		delete(m.entries, id)
		if err := m.cfg.Dir.Remove(fileOf(id)); err != nil {
			m.cfg.Log.Error("the certificate of a service that is gone stays on disk", slog.Any("error", err))
		}
	}
	m.changed.Announce()
	m.wake.Announce()
}

// Retry makes Run ask again at once for what failed, because something changed on
// the servers.
func (m *Manager) Retry() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.retries++
	for _, e := range m.entries {
		e.retryAt = time.Time{}
	}
	m.wake.Announce()
}

func (m *Manager) newEntry(l *ca.Leaf) *entry {
	return &entry{leaf: l, outdated: m.outdated(l), renewAt: l.RenewAt(rand.Float64())} //nolint:gosec // spreads load, guards nothing
}

func (m *Manager) outdated(l *ca.Leaf) bool {
	return l != nil && m.cfg.Outdated != nil && m.cfg.Outdated(l)
}

// Review makes Run replace the leaves that are outdated now. They stay in use until it has.
func (m *Manager) Review() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, e := range m.entries {
		e.outdated, e.retryAt = m.outdated(e.leaf), time.Time{}
	}
	m.changed.Announce()
	m.wake.Announce()
}

// Renew makes Run replace the leaf of an identity now.
func (m *Manager) Renew(id spiffe.ID) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if e := m.entries[id]; e != nil {
		e.renewAt = time.Now()
		m.wake.Announce()
	}
}

// Leaf returns the valid leaf of an identity, nil if there is none.
func (m *Manager) Leaf(id spiffe.ID) *ca.Leaf {
	m.mu.Lock()
	defer m.mu.Unlock()
	if e := m.entries[id]; e != nil && e.leaf != nil && time.Now().Before(e.leaf.NotAfter()) {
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
	for _, id := range m.sorted() {
		if l := m.entries[id].leaf; l != nil && id.Kind == spiffe.KindService && m.wanted[id] && time.Now().Before(l.NotAfter()) {
			all = append(all, l)
		}
	}
	return all
}

// sorted returns the identities in order. m.mu is held.
func (m *Manager) sorted() []spiffe.ID {
	return slices.SortedFunc(maps.Keys(m.entries), func(a, b spiffe.ID) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), strings.Compare(a.String(), b.String()))
	})
}

// Changed returns a channel that is closed when a leaf comes or goes, or a
// Status changes. Get it before them.
func (m *Manager) Changed() <-chan struct{} { return m.changed.Next() }

// Status returns the state of every wanted identity, services first.
func (m *Manager) Status() []Status {
	m.mu.Lock()
	defer m.mu.Unlock()
	var all []Status
	for _, id := range m.sorted() {
		e := m.entries[id]
		if !m.wanted[id] {
			continue
		}
		s := Status{ID: id, Refused: e.refused, Error: e.err, Alarm: e.leaf == nil || e.alarmed}
		if e.leaf != nil {
			s.NotAfter, s.RenewAt, s.Outdated = e.leaf.NotAfter(), e.renewAt, e.outdated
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
		if client != nil {
			for _, id := range due {
				m.renew(ctx, client, id)
			}
			if len(due) > 0 && ctx.Err() == nil {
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

// due returns the identities to ask for now, node first, and when to look again.
// It also drops expired leaves and raises alarms.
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
	for _, id := range m.sorted() {
		e := m.entries[id]
		if !m.wanted[id] {
			continue
		}
		m.expire(id, e, now)
		if e.leaf != nil {
			sooner(e.leaf.NotAfter())
			sooner(alarmAt(e.leaf))
		}
		if now.Before(e.renewAt) && !e.outdated || now.Before(e.retryAt) {
			sooner(e.renewAt)
			sooner(e.retryAt)
			continue
		}
		due = append(due, id)
	}
	slices.Reverse(due)
	return due, next.Sub(now)
}

// expire drops a leaf that has expired, and raises the alarm before that happens.
// m.mu is held.
func (m *Manager) expire(id spiffe.ID, e *entry, now time.Time) {
	switch {
	case e.leaf == nil:
	case !now.Before(e.leaf.NotAfter()):
		m.cfg.Log.Error("a certificate is over and could not be renewed: this identity can't be used", slog.String("id", id.String()),
			slog.Time("not_after", e.leaf.NotAfter()), slog.String("error", e.err))
		e.leaf, e.renewAt = nil, time.Time{}
		m.changed.Announce()
	case !e.alarmed && !now.Before(alarmAt(e.leaf)):
		m.cfg.Log.Error("a certificate could not be renewed for a quarter of its life", slog.String("id", id.String()),
			slog.Time("not_after", e.leaf.NotAfter()), slog.String("error", e.err))
		e.alarmed = true
		m.changed.Announce()
	}
}

// alarmAt is when a quarter of the leaf's life is left.
func alarmAt(l *ca.Leaf) time.Time {
	life := l.NotAfter().Sub(l.NotBefore().Add(ca.Backdate))
	return l.NotAfter().Add(-max(0, life) / alarmShare)
}

// renew asks for one leaf, and records the result.
func (m *Manager) renew(ctx context.Context, client meshpb.MeshClient, id spiffe.ID) {
	m.mu.Lock()
	retries := m.retries
	key, err := m.keyFor(id)
	m.mu.Unlock()
	var l *ca.Leaf
	if err == nil {
		l, err = m.request(ctx, client, id, key)
	}
	if ctx.Err() != nil {
		return
	}
	if err == nil {
		err = m.store(l)
	}
	if err == nil {
		m.cfg.Log.InfoContext(ctx, "new certificate", slog.String("id", id.String()), slog.Time("not_after", l.NotAfter()))
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	e := m.entries[id]
	if e == nil {
		return // not wanted any more
	}
	defer m.changed.Announce()
	if err != nil && l != nil && (e.leaf == nil || e.alarmed || e.outdated) {
		// The disk fails, and the old leaf is about to expire: a leaf that a restart
		// would lose is better than none. Run asks again until one is on disk.
		e.leaf, e.alarmed = l, false
	}
	if err == nil {
		next := m.newEntry(l)
		if next.outdated || !next.renewAt.After(time.Now()) { // the next one would be no better
			next.backoff = e.backoff
			next.wait()
		}
		m.entries[id] = next
		return
	}
	if errors.Is(err, ca.ErrRevoked) {
		e.key = nil
	}
	reason, _ := meshpb.ReasonOf(err)
	switch {
	case e.err == status.Convert(err).Message():
	case status.Code(err) == codes.Canceled: // the agent connects again, with the node's new leaf
	case reason == meshpb.ReasonNotRegistered && e.leaf == nil:
		// Retry is called once the service is registered.
		m.cfg.Log.DebugContext(ctx, "no certificate before the service is registered", slog.String("id", id.String()))
	default:
		m.cfg.Log.WarnContext(ctx, "no new certificate; one that is there stays in use to its end", slog.String("id", id.String()),
			slog.Any("error", err), slog.Bool("have_old", e.leaf != nil))
	}
	e.err, e.refused = status.Convert(err).Message(), reason == meshpb.ReasonNotPermitted
	if m.retries != retries { // the cause may have gone since the request was sent
		m.wake.Announce()
		return
	}
	e.wait()
}

// wait puts off the next request, for longer each time.
func (e *entry) wait() {
	e.backoff = min(max(2*e.backoff, minBackoff), maxBackoff)
	e.retryAt = time.Now().Add(e.backoff/2 + rand.N(e.backoff)) //nolint:gosec // spreads load, guards nothing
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
