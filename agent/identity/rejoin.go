package identity

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/agent/identity/join"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/meshpb"
)

const (
	// rejoinInterval is how often the agent checks whether it must join again, and whether it can.
	rejoinInterval = time.Second
	// reproveInterval is how long a new identity has to connect, which clears the rejection of the old one.
	reproveInterval = time.Minute
	// resumeInterval is how often a locked-out host without credentials asks whether it can rejoin with its node key.
	resumeInterval = 30 * time.Second
)

// rejoiner joins again when the servers no longer accept this host's identity. Until then, the agent keeps working with what it has: a
// deleted node uses its leaves until they expire or are revoked. A node that was only forgotten keeps its identity: the servers
// restore it when it reconnects, unless it has missed a root rotation.
//
// Any rejected host tries a new join token file. A host attests again only if it is locked out, or if its node was deleted and join.rejoin is set.
// A replaced node never does, because two hosts would keep taking the name from each other.
type rejoiner struct {
	m *Manager

	tried    time.Time     // the modification time of the last token that was tried
	attested time.Time     // when the host last tried to join without a token
	rejected meshpb.Reason // why the servers last rejected the node, until it connects again
	reported bool          // the expiry of the node certificate was logged
}

// check joins again if that is both necessary and possible. It blocks while it is joining.
func (r *rejoiner) check(ctx context.Context) {
	m := r.m
	status := m.cfg.View.Status()
	r.reportExpiry(ctx)
	switch status.Refused {
	case meshpb.ReasonNodeUnknown, meshpb.ReasonNodeReplaced, meshpb.ReasonNodeCloned, meshpb.ReasonNodeRevoked:
		r.rejected = status.Refused
	default:
		if status.Server != "" {
			r.rejected = ""
		}
		if !m.lockedOut(status) {
			return
		}
	}
	switch info, err := os.Stat(m.cfg.Join.TokenFile); {
	case err == nil:
		// The token that admitted this host remains if the agent can't delete it. Trying it again is pointless,
		// because the servers don't let a reusable token undo the node's deletion.
		spent := info.ModTime().UnixNano() == m.identity.Load().TokenTime && (r.rejected != "" || m.Expired().IsZero())
		if !spent && !info.ModTime().Equal(r.tried) {
			r.tried = info.ModTime()
			r.report(ctx, r.join(ctx))
		} else {
			r.resume(ctx)
		}
	case !errors.Is(err, fs.ErrNotExist):
		r.report(ctx, err)
	case r.mayAttest(status):
		r.attest(ctx)
		r.attested = time.Now()
	case m.cfg.Join.Proof == nil || r.rejected == meshpb.ReasonNodeUnknown && !m.cfg.Rejoin:
		r.resume(ctx)
	}
}

// resume rejoins with the node's key alone, which works if the host missed a cross-signed root rotation. It does nothing if the
// servers have rejected the node, or if it has just tried.
func (r *rejoiner) resume(ctx context.Context) {
	// A prune or deletion may have been undone since the host last completed a handshake.
	mayBeBack := r.rejected == meshpb.ReasonNodeUnknown && r.m.lockedOut(r.m.cfg.View.Status())
	if r.rejected != "" && !mayBeBack || !r.m.Expired().IsZero() || time.Since(r.attested) <= resumeInterval {
		return
	}
	cfg := r.m.cfg.Join
	cfg.Previous = r.m.lastLeaf()
	identity, err := join.Resume(ctx, cfg, r.m.identity.Load())
	r.attested = time.Now()
	if err != nil { // the failed handshake is the real problem, and is already reported
		cfg.Log.DebugContext(ctx, "cannot rejoin with the previous node key", slog.Any("error", err))
		return
	}
	r.report(ctx, r.adopt(ctx, identity))
}

func (r *rejoiner) mayAttest(status view.Status) bool {
	cfg := r.m.cfg
	allowed := r.rejected == "" || r.rejected == meshpb.ReasonNodeUnknown && cfg.Rejoin
	return allowed && cfg.Join.Proof != nil && status.Server == "" && time.Since(r.attested) > reproveInterval
}

// attest joins by node attestation. It gives up if the old identity connects in the meantime, as it does if only one server was at fault.
func (r *rejoiner) attest(ctx context.Context) {
	joining, cancel := context.WithCancel(ctx)
	var watcher sync.WaitGroup
	watcher.Go(func() {
		defer cancel()
		for connection, changed := r.m.cfg.View.Connection(); connection == nil; connection, changed = r.m.cfg.View.Connection() {
			select {
			case <-changed:
			case <-joining.Done():
				return
			}
		}
	})
	identity, err := r.m.join(joining)
	reconnected := joining.Err() != nil
	cancel()
	watcher.Wait()
	switch {
	case err == nil:
		r.report(ctx, r.adopt(ctx, identity))
	case reconnected:
		r.m.setJoinError(nil)
	default:
		r.report(ctx, err)
	}
}

func (r *rejoiner) join(ctx context.Context) error {
	identity, err := r.m.join(ctx)
	if err != nil {
		return err
	}
	return r.adopt(ctx, identity)
}

func (r *rejoiner) adopt(ctx context.Context, identity *join.Identity) error {
	r.rejected, r.attested = "", time.Now()
	return r.m.adopt(ctx, identity, r.m.leaves.Replace)
}

// report logs the outcome of joining again, and puts a new identity to use.
func (r *rejoiner) report(ctx context.Context, err error) {
	m := r.m
	switch {
	case ctx.Err() != nil:
	case err != nil:
		m.cfg.Log.ErrorContext(ctx, "cannot rejoin the mesh", slog.Any("error", err))
	default:
		m.cfg.Log.InfoContext(ctx, "rejoined the mesh because the servers no longer accepted the old identity", slog.String("node", m.cfg.Join.Node))
		m.cfg.View.Reconnect()
		m.leaves.Retry()
	}
}

// reportExpiry logs once that the node certificate has expired while the agent was running.
func (r *rejoiner) reportExpiry(ctx context.Context) {
	at := r.m.Expired()
	if !at.IsZero() && !r.reported {
		r.m.logExpiry(ctx, at)
	}
	r.reported = !at.IsZero()
}

func (m *Manager) logExpiry(ctx context.Context, at time.Time) {
	m.cfg.Log.ErrorContext(ctx, "the node certificate has expired, so this host must join again",
		slog.String("node", m.cfg.Join.Node), slog.String("error", m.cfg.Join.Expired(at, "")))
}

// lockedOut reports whether the handshake with the servers is failing permanently, because the host missed a
// root rotation or its certificate has expired.
func (m *Manager) lockedOut(status view.Status) bool {
	untrusted := status.Error != "" && m.untrusted.Load()
	rejected := strings.Contains(status.Error, "tls: bad certificate") // gRPC preserves only the text of the server's alert

	return m.leaves.Leaf(m.nodeID()) == nil || untrusted || rejected
}

// lastLeaf returns the host's latest node certificate, even if it has expired, or nil if the host has never joined.
func (m *Manager) lastLeaf() *ca.Leaf {
	identity := m.identity.Load()
	if identity == nil {
		identity = m.lapsed.Load()
	}
	if identity == nil {
		return nil
	}
	return m.latestLeaf(identity)
}

// latestLeaf returns the certificate that an identity was last renewed to, even if it has expired.
func (m *Manager) latestLeaf(identity *join.Identity) *ca.Leaf {
	id := identity.Leaf.ID()
	if l := m.leaves.Leaf(id); l != nil {
		return l
	}
	if l := m.leaves.Saved(id); l != nil && l.NotAfter().After(identity.Leaf.NotAfter()) {
		return l
	}
	return identity.Leaf
}

// Expired returns when the node certificate expired. It is zero if the host has a valid one, or has never joined.
func (m *Manager) Expired() time.Time {
	if l := m.lastLeaf(); l != nil && !time.Now().Before(l.NotAfter()) {
		return l.NotAfter()
	}
	return time.Time{}
}

// JoinError returns why the host is not a member of the mesh, or why the last attempt to join failed, or "". If the node certificate has
// expired, it includes the remedy.
func (m *Manager) JoinError() string {
	if at := m.Expired(); !at.IsZero() {
		return m.cfg.Join.Expired(at, valueOf(&m.joinError))
	}
	return valueOf(&m.joinError)
}
