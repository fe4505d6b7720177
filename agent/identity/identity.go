// Package identity manages a host's identity in the mesh. It joins the mesh, keeps the trusted roots
// up to date during root rotations, renews the node and service certificates, and dials the servers
// with mutual TLS.
package identity

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/agent/identity/certfile"
	"github.com/meshd/meshd/agent/identity/join"
	"github.com/meshd/meshd/agent/identity/leaf"
	"github.com/meshd/meshd/agent/internal/traefik"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
)

var (
	// ErrNode is wrapped when this host has joined under another name.
	ErrNode = errors.New("this host joined under a different name")
	// ErrNotConnected is wrapped when a call needs a server and there is none.
	ErrNotConnected = errors.New("not connected to a server")
	// ErrLeft is wrapped by Dial once the node is leaving the mesh.
	ErrLeft = errors.New("the node has left the mesh")
)

// View is the agent's stream from the servers; see view.View.
type View interface {
	Snapshot() *view.Snapshot
	Reported() *view.Snapshot
	Changed() <-chan struct{}
	Status() view.Status
	Connection() (*view.Connection, <-chan struct{})
	Reconnect()
}

// Files is the directory of service definitions, the only source that may request certificate files.
type Files interface {
	State() source.State
	Changed() <-chan struct{}
}

// Config configures a Manager.
type Config struct {
	Log *slog.Logger
	// Dir stores the identity, and LeafDir the certificates. DataDir is Dir as the operator wrote it.
	Dir, LeafDir statedir.Dir
	DataDir      string
	// Join has the node's name, the configured servers and the credentials to join with.
	Join join.Config
	// Rejoin makes a deleted node attest again.
	Rejoin bool
	View   View
	Files  Files
	// Registering reports whether a registration is still on its way to the servers.
	Registering func() bool
}

// Manager holds the identity of a host. It is safe for concurrent use.
type Manager struct {
	cfg          Config
	leaves       *leaf.Manager
	certificates *certfile.Manager
	traefik      *traefik.Certificates

	identity  atomic.Pointer[join.Identity] // includes the latest roots; nil until joined
	lapsed    atomic.Pointer[join.Identity] // the saved identity, if its certificate had expired when the agent started
	joinError atomic.Pointer[string]
	left      atomic.Bool // the node is leaving or has left, so it opens no new connection to a server
	untrusted atomic.Bool // the last handshake with a server failed because this host doesn't trust its root

	bundles      bundleCache
	rotation     rotation
	rootsChanged changes.Signal
}

// New returns a Manager without an identity. Call Establish, then Run.
func New(cfg Config) *Manager {
	cfg.Join = cfg.Join.WithDiscovery()
	m := &Manager{cfg: cfg}
	m.leaves = leaf.New(leaf.Config{Log: cfg.Log, Dir: cfg.LeafDir, Client: m.Client, Bundle: m.Roots, Outdated: m.outdated, Registering: cfg.Registering})
	m.traefik = traefik.NewCertificates(traefik.Config{
		Log: cfg.Log, Dir: cfg.Dir, Leaves: m.leaves, Client: m.Client, Roots: m.Roots,
		LastingRoots: func() ca.Bundle { return valueOf(&m.rotation.roots).lasting },
	})
	m.certificates = certfile.New(certfile.Config{
		Log: cfg.Log, Dir: cfg.Dir, Settle: reloadSettle, Wanted: m.certificateFiles,
		Sources: []changes.Source{cfg.Files.Changed, m.leaves.Changed, m.RootsChanged},
	})
	return m
}

// Leaves returns the certificates of the node and its services. Load them before Establish.
func (m *Manager) Leaves() *leaf.Manager { return m.leaves }

// Traefik returns the certificates that services present to Traefik. Load them before Run.
func (m *Manager) Traefik() *traefik.Certificates { return m.traefik }

// RootsChanged returns a channel that is closed when Roots or Step next changes.
func (m *Manager) RootsChanged() <-chan struct{} { return m.rootsChanged.Next() }

// Establish loads the host's identity, or joins the mesh to get one. It blocks until it succeeds or fails permanently.
func (m *Manager) Establish(ctx context.Context) error {
	identity, err := m.loadIdentity(ctx)
	if err != nil {
		return err
	}
	if identity != nil {
		return m.adopt(ctx, identity, m.leaves.Adopt)
	}

	identity, err = m.joinWhileExpired(ctx)
	if err == nil {
		// Saved certificates may be on record under another node, whose deletion would revoke them.
		m.leaves.RenewServices()

		return m.adopt(ctx, identity, m.leaves.Replace)
	}
	if !m.validAgain() {
		return err
	}

	m.cfg.Log.InfoContext(ctx, "the clock was set back, so the node certificate is valid again")
	m.setJoinError(nil)

	// The first load skipped the certificates that seemed to have expired.
	if err := m.leaves.Load(); err != nil {
		return err
	}

	return m.adopt(ctx, m.lapsed.Load(), m.leaves.Adopt)
}

// joinWhileExpired is like join, but gives up once the saved certificate is valid again.
func (m *Manager) joinWhileExpired(ctx context.Context) (*join.Identity, error) {
	var watcher sync.WaitGroup
	defer watcher.Wait()

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	watchClock := changes.Every(rejoinInterval, func(context.Context) {
		if m.validAgain() {
			cancel()
		}
	})
	watcher.Go(func() { _ = watchClock(ctx) }) // it always returns nil

	return m.join(ctx)
}

// validAgain reports whether the certificate that had expired at startup is valid now, as when NTP corrects the clock after a boot.
func (m *Manager) validAgain() bool { return m.lapsed.Load() != nil && m.Expired().IsZero() }

// Run keeps certificates and roots current until ctx ends. Call it after Establish.
func (m *Manager) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	for _, run := range []func(context.Context) error{
		m.leaves.Run,
		m.traefik.Run,
		m.certificates.Run,
		changes.Follow(m.updateRoots, m.cfg.View.Changed, m.rotation.retry.Next),
		m.acknowledge,
		changes.Follow(m.reconnectOnNewLeaf(), m.leaves.Changed),
		m.pollWhileDisconnected(rejoinInterval, (&rejoiner{m: m}).check),
		m.pollWhileDisconnected(discoveryInterval, m.rediscover()),
	} {
		g.Go(func() error { return run(ctx) })
	}
	return g.Wait()
}

// pollWhileDisconnected is like changes.Poll, but pauses while the host is connected to a server and has a valid certificate.
func (m *Manager) pollWhileDisconnected(interval time.Duration, poll func(context.Context)) func(context.Context) error {
	reconnected := func() <-chan struct{} {
		_, next := m.cfg.View.Connection()
		return next
	}
	// Timers don't count the time that a machine was suspended, so the idle poll is what notices an expiry after it resumes.
	return changes.PollWhile(interval, changes.IdleInterval, func(ctx context.Context) bool {
		poll(ctx)
		status := m.cfg.View.Status()
		return status.Server == "" || m.lockedOut(status)
	}, reconnected, m.leaves.Changed)
}

// Want requests certificates for the node and these services, and for no others.
func (m *Manager) Want(services []catalog.Definition) {
	ids, domain := append(make([]spiffe.ID, 0, 1+len(services)), m.nodeID()), m.TrustDomain()
	for i := range services {
		service := services[i].Ref()
		ids = append(ids, spiffe.Service(domain, service.Namespace, service.Name))
	}
	m.leaves.Want(ids)
}

// HasCertificate reports whether a service has a certificate.
func (m *Manager) HasCertificate(d catalog.Definition) bool {
	return m.leaves.Leaf(m.serviceID(d)) != nil
}

func (m *Manager) serviceID(d catalog.Definition) spiffe.ID {
	return spiffe.Service(m.TrustDomain(), d.Ref().Namespace, d.Name)
}

// CheckName returns an error that wraps ErrNode unless the identity in dataDir belongs to node.
func CheckName(identity *join.Identity, node, dataDir string) error {
	if identity.Node == node {
		return nil
	}
	return fmt.Errorf("%w (%s) and is now named %s: if it was renamed, set node_name = %q in agent.hcl; if it is a clone, remove %s to join as a new node",
		ErrNode, identity.Node, node, identity.Node, dataDir)
}
