package agent

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/meshd/meshd/agent/identity/join"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
)

const (
	// rejoinInterval is how often the agent looks whether the servers refuse this node
	// and there is a new join token.
	rejoinInterval = time.Second
	// reproveInterval is the time that a new identity has to connect, and so to end the
	// refusal of the old one.
	reproveInterval = time.Minute
	// tcpTimeout is how long a server's host may take to accept a connection: its kernel
	// does that, however busy the server is.
	tcpTimeout = 3 * time.Second
)

// identify loads the host's identity, or joins to get one. Then it waits for an address.
func (h *host) identify(ctx context.Context) error {
	identity, err := h.loadIdentity()
	if err != nil {
		return err
	}
	take := h.leaves.Adopt
	if identity == nil {
		take = h.leaves.Replace
		if identity, err = h.join(ctx); err != nil {
			return err
		}
	}
	if err := h.adopt(ctx, identity, take); err != nil {
		return err
	}
	read := func() (network, error) { return readNetwork(ctx, h.servers()) }
	ip, err := awaitAddress(ctx, h.log, h.cfg.Advertise, read)
	if err != nil {
		return fmt.Errorf("%w; set advertise", err)
	}
	h.setAddress(ip)
	return nil
}

// loadIdentity returns the identity on disk, nil if there is none that is still valid.
func (h *host) loadIdentity() (*join.Identity, error) {
	identity, err := join.Load(h.dir)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, nil
	case errors.Is(err, statedir.ErrCorrupt):
		h.log.Error("the kept identity is damaged: a new join token is needed, or a join rule with replace", slog.Any("error", err))
		return nil, nil
	case err != nil:
		return nil, err
	}
	if err := sameNode(identity, h.cfg); err != nil {
		return nil, err
	}
	newest := identity.Leaf
	if l := h.leaves.Leaf(newest.ID()); l != nil {
		newest = l
	}
	if time.Now().After(newest.NotAfter()) {
		h.log.Error("the node's certificate is over: a new join token is needed, of meshctl token join --replace, or a join rule with replace",
			slog.String("node", h.cfg.NodeName), slog.Time("not_after", newest.NotAfter()))
		return nil, nil
	}
	return identity, nil
}

// join trades the join token for an identity.
func (h *host) join(ctx context.Context) (*join.Identity, error) {
	identity, err := join.Join(ctx, join.Config{
		Log: h.log, Dir: h.dir, TokenFile: h.cfg.Join.TokenFile, AwaitToken: h.cfg.AwaitToken, Proof: h.cfg.Join.proof(), Node: h.cfg.NodeName, Servers: h.cfg.Servers,
		Version: h.cfg.Version, FeatureLevel: catalog.FeatureLevel, Failed: h.setJoinError,
	})
	h.setJoinError(err)
	return identity, err
}

// setJoinError puts into the status why the host has not joined.
func (h *host) setJoinError(err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.joinError = ""
	if err != nil {
		h.joinError = err.Error()
	}
}

// adopt makes an identity the host's, and passes its leaf to take.
func (h *host) adopt(ctx context.Context, identity *join.Identity, take func(*ca.Leaf) error) error {
	h.rotation.updating.Lock()
	h.identity.Store(identity)
	h.rotation.before = h.view.Snapshot()
	h.rotation.updating.Unlock()
	h.updateRoots(ctx)
	return take(identity.Leaf)
}

// rejoin returns a function that joins again if the servers no longer know this node,
// or know another machine by its name or identity, or accept none of its certificates, and
// an operator has provided a new token. Until then the agent keeps working with what it has:
// a deleted node uses its leaves until they expire or are revoked.
//
// With join.rejoin, a deleted node shows its proof again. A replaced one never does: two
// hosts would take the name from each other for ever.
func (h *host) rejoin() func(context.Context) {
	var tried time.Time  // the modification time of the last token that failed
	var proved time.Time // when the host last showed its proof
	return func(ctx context.Context) {
		status := h.view.Status()
		switch status.Refused {
		case meshpb.ReasonNodeUnknown, meshpb.ReasonNodeReplaced, meshpb.ReasonNodeCloned, meshpb.ReasonNodeRevoked:
		default:
			if !h.lockedOut(status) {
				return
			}
		}
		info, err := os.Stat(h.cfg.Join.TokenFile)
		switch {
		case err == nil && info.ModTime().Equal(tried):
			return
		case err == nil:
			tried = info.ModTime()
		case !errors.Is(err, fs.ErrNotExist):
		case h.cfg.Join.Rejoin && status.Refused == meshpb.ReasonNodeUnknown && time.Since(proved) > reproveInterval:
			defer func() { proved = time.Now() }()
			err = nil
		default:
			return
		}
		if err == nil {
			var identity *join.Identity
			if identity, err = h.join(ctx); err == nil {
				err = h.adopt(ctx, identity, h.leaves.Replace)
			}
		}
		switch {
		case ctx.Err() != nil:
		case err != nil:
			h.log.ErrorContext(ctx, "joining anew failed", slog.Any("error", err))
		default:
			h.log.InfoContext(ctx, "joined anew, because the servers no longer accepted the old identity", slog.String("node", h.cfg.NodeName))
			h.view.Reconnect()
			h.leaves.Retry()
		}
	}
}

// lockedOut reports whether the handshake with the servers fails for good: the host has missed
// a rotation of the root, or its certificate has expired. gRPC keeps only the text of the cause.
func (h *host) lockedOut(status view.Status) bool {
	return h.leaves.Leaf(h.nodeID()) == nil || strings.Contains(status.Error, ca.ErrUntrusted.Error()) || strings.Contains(status.Error, "tls: bad certificate")
}

// trustDomain is empty until the host has joined.
func (h *host) trustDomain() string {
	if identity := h.identity.Load(); identity != nil {
		return identity.TrustDomain
	}
	return ""
}

func (h *host) nodeID() spiffe.ID { return spiffe.Node(h.trustDomain(), h.cfg.NodeName) }

// nodeCertificate returns the certificate by which servers and other hosts know this one.
func (h *host) nodeCertificate() (*tls.Certificate, error) {
	l := h.leaves.Leaf(h.nodeID())
	if l == nil {
		return nil, ca.ErrNoLeaf
	}
	return l.TLS(), nil
}

// servers returns the configured addresses of the servers, and those that they had when
// the host joined.
func (h *host) servers() []string {
	all := slices.Clone(h.cfg.Servers)
	if identity := h.identity.Load(); identity != nil {
		for _, s := range identity.Servers {
			if !slices.Contains(all, s) {
				all = append(all, s)
			}
		}
	}
	return all
}

// dial returns a connection to a server, which must prove to be one of this mesh.
func (h *host) dial(server string) (*grpc.ClientConn, error) {
	if h.left.Load() {
		return nil, fmt.Errorf("dial %s: %w", server, errLeft)
	}
	config := ca.ClientConfig(ca.ClientOptions{
		Leaf: h.nodeCertificate, Bundle: h.roots, ServerName: meshpb.ServerName, ALPN: []string{"h2"},
		Accept: ca.ExpectKind(h.trustDomain(), spiffe.KindServer),
	})
	dialer := net.Dialer{Timeout: tcpTimeout}
	return grpc.NewClient("passthrough:///"+server, grpc.WithTransportCredentials(credentials.NewTLS(config)),
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			return dialer.DialContext(ctx, "tcp", address)
		}),
		grpc.WithStaticStreamWindowSize(meshpb.Window), grpc.WithStaticConnWindowSize(meshpb.Window),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(meshpb.MaxMessage)))
}

// client returns a client of the server that the view is connected to, nil while there is
// none, and a channel that is closed when that changes.
func (h *host) client() (meshpb.MeshClient, <-chan struct{}) {
	c, changed := h.view.Connection()
	if c == nil {
		return nil, changed
	}
	return c.Client, changed
}

// leave takes the node's instances out of the catalog, ends its lease, and ends the
// agent. Errors wrap ErrNotConnected if there is no server. After an error nothing has
// changed.
func (h *host) leave(ctx context.Context) error {
	h.leaving.Lock()
	defer h.leaving.Unlock()
	// The server removes the instances that it has. One that is registered later would
	// stay for ever.
	if err := h.syncer.Pause(ctx); err != nil {
		return fmt.Errorf("leave: %w", err)
	}
	if err := h.sendLeave(ctx); err != nil {
		h.left.Store(false)
		h.syncer.Resume()
		return fmt.Errorf("leave: %w", err)
	}
	if err := h.capture.Off(context.WithoutCancel(ctx)); err != nil { // nothing would reach a protected port any more
		h.log.ErrorContext(ctx, "capture is still on: run meshctl capture off", slog.Any("error", err))
	}
	h.stop(errLeft)
	return nil
}

// sendLeave tells the server that the node leaves, over a connection of its own: the
// server ends the stream before it answers, and with it the stream's connection. No new
// stream is opened meanwhile, because that would give the node a lease again.
func (h *host) sendLeave(ctx context.Context) error {
	server, _ := h.view.Connection()
	if server == nil {
		return ErrNotConnected
	}
	conn, err := h.dial(server.Server)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	h.left.Store(true)
	_, err = meshpb.NewMeshClient(conn).Leave(ctx, &meshpb.LeaveRequest{})
	return err
}
