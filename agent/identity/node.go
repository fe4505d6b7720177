package identity

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math"
	"net"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/meshd/meshd/agent/identity/join"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/server/meshpb"
)

const (
	// tcpTimeout is how long a server's host may take to accept a connection. The kernel does that, no matter how busy the server is.
	tcpTimeout = 3 * time.Second
)

// loadIdentity returns the identity on disk, nil if there is none that is still valid.
func (m *Manager) loadIdentity(ctx context.Context) (*join.Identity, error) {
	identity, err := join.Load(m.cfg.Dir)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, nil
	case errors.Is(err, statedir.ErrCorrupt):
		m.cfg.Log.ErrorContext(ctx, "the saved node identity is corrupt; rejoin with a new join token, or a join rule that sets takeover or replace", slog.Any("error", err))
		return nil, nil
	case err != nil:
		return nil, err
	}
	if err := CheckName(identity, m.cfg.Join.Node, m.cfg.DataDir); err != nil {
		return nil, err
	}
	if last := m.latestLeaf(identity); time.Now().After(last.NotAfter()) {
		m.lapsed.Store(identity)
		m.logExpiry(ctx, last.NotAfter())
		return nil, nil
	}
	return identity, nil
}

// join gets a new identity with a join token or by node attestation.
func (m *Manager) join(ctx context.Context) (*join.Identity, error) {
	cfg := m.cfg.Join
	cfg.Failed, cfg.Previous, cfg.Rejoin = m.setJoinError, m.lastLeaf(), m.cfg.Rejoin
	identity, err := join.Join(ctx, cfg)
	m.setJoinError(err)
	return identity, err
}

// setJoinError records why the host has not joined, for the status.
func (m *Manager) setJoinError(err error) {
	if err == nil {
		m.joinError.Store(nil)
		return
	}
	m.joinError.Store(new(err.Error()))
}

// adopt installs identity as the host's identity, and passes its leaf to take.
func (m *Manager) adopt(ctx context.Context, identity *join.Identity, take func(*ca.Leaf) error) error {
	m.rotation.updating.Lock()
	m.identity.Store(identity)
	m.rotation.before = m.cfg.View.Reported()
	m.rotation.updating.Unlock()
	m.updateRoots(ctx)
	return take(identity.Leaf)
}

// TrustDomain returns the mesh's trust domain, or "" until the host has joined.
func (m *Manager) TrustDomain() string {
	if identity := m.identity.Load(); identity != nil {
		return identity.TrustDomain
	}
	return ""
}

// SavedTrustDomain is like TrustDomain, but also knows the result of an earlier process's join. It is for the parts of the agent that
// start before the identity is loaded.
func (m *Manager) SavedTrustDomain() string {
	if current := m.TrustDomain(); current != "" {
		return current
	}

	saved, err := join.Load(m.cfg.Dir)
	if err != nil {
		return "" // loadIdentity reports it
	}

	return saved.TrustDomain
}

func (m *Manager) nodeID() spiffe.ID { return spiffe.Node(m.TrustDomain(), m.cfg.Join.Node) }

// NodeCertificate returns the certificate that identifies this node to servers and other hosts.
func (m *Manager) NodeCertificate() (*tls.Certificate, error) {
	l := m.leaves.Leaf(m.nodeID())
	if l == nil {
		return nil, ca.ErrNoLeaf
	}
	return l.TLS(), nil
}

// Servers returns the configured and discovered server addresses, followed by those learned when the host joined.
func (m *Manager) Servers() []string {
	all := slices.Concat(m.cfg.Join.Servers, m.cfg.Join.Discovery.Addresses())
	if identity := m.identity.Load(); identity != nil {
		for _, s := range identity.Servers {
			if !slices.Contains(all, s) {
				all = append(all, s)
			}
		}
	}
	return all
}

// Dial returns a connection to a server, which must authenticate as a server of this mesh.
func (m *Manager) Dial(server string) (*grpc.ClientConn, error) {
	if m.left.Load() {
		return nil, fmt.Errorf("dial %s: %w", server, ErrLeft)
	}
	config := ca.ClientConfig(ca.ClientOptions{
		Leaf: m.NodeCertificate, Bundle: m.Roots, ServerName: meshpb.ServerName, ALPN: []string{"h2"},
		Accept: ca.ExpectKind(m.TrustDomain(), spiffe.KindServer),
	})
	return grpc.NewClient("passthrough:///"+server, grpc.WithTransportCredentials(trustObserver{credentials.NewTLS(config), &m.untrusted, m.cfg.Join.Node}),
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			ctx, cancel := context.WithTimeout(ctx, tcpTimeout)
			defer cancel()

			return m.cfg.Join.DialServer(ctx, address)
		}),
		grpc.WithStaticStreamWindowSize(meshpb.Window), grpc.WithStaticConnWindowSize(meshpb.Window),
		// An update can't be split, and rejecting a large one would block every later deny.
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)))
}

// Client returns a client for the server that the view is connected to, or nil if there is none, and a
// channel that is closed when that changes.
func (m *Manager) Client() (meshpb.MeshClient, <-chan struct{}) {
	c, changed := m.cfg.View.Connection()
	if c == nil {
		return nil, changed
	}
	return c.Client, changed
}

// Leave tells the server that the node is leaving. It uses a separate connection, because the server
// closes the stream, and with it the stream's connection, before it responds. No new stream is opened
// in the meantime, because that would give the node a new lease.
func (m *Manager) Leave(ctx context.Context) error {
	server, _ := m.cfg.View.Connection()
	if server == nil {
		return ErrNotConnected
	}
	conn, err := m.Dial(server.Server)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	m.left.Store(true)
	if _, err = meshpb.NewMeshClient(conn).Leave(ctx, &meshpb.LeaveRequest{}); err != nil {
		m.left.Store(false)
	}
	return err
}

// reconnectOnNewLeaf returns a function that reconnects to the servers when the node has a new certificate.
func (m *Manager) reconnectOnNewLeaf() func(context.Context) {
	shown := m.leaves.Leaf(m.nodeID())
	return func(context.Context) {
		if l := m.leaves.Leaf(m.nodeID()); l != nil && l != shown {
			shown = l
			m.cfg.View.Reconnect()
		}
	}
}
