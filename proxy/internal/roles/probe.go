package roles

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy"
)

// maxRejectedPause is the longest pause between probes of a proxy that rejects the handshake.
const maxRejectedPause = 15 * time.Second

var (
	errRejected    = errors.New("the handshake for a role probe failed")
	errUnsupported = errors.New("the remote proxy does not support role probes")
)

// prober probes one instance. Only its own goroutine uses it.
type prober struct {
	tracker *Tracker
	group   groupKey
	target  proxy.RoleMember

	conn    *tls.Conn // nil if there is none
	bundle  ca.Bundle // that conn was verified against
	expires time.Time
}

// run reports the result of each probe until ctx is done. A failure is the zero Claim.
func (p *prober) run(ctx context.Context, delay time.Duration, report func(Claim)) {
	defer p.disconnect()

	for {
		retry.Sleep(ctx, delay)

		claim, err := p.probe(ctx)
		if ctx.Err() != nil {
			return
		}

		if err != nil {
			p.tracker.cfg.Log.LogAttrs(ctx, slog.LevelDebug, "role probe failed",
				slog.String("node", p.target.Node), slog.String("instance", p.target.Instance), slog.Any("error", err))
		}

		report(claim)

		interval := max(probeInterval, time.Duration(p.tracker.probers.Load())*probeSpacing)
		if errors.Is(err, errRejected) {
			delay = retry.Double(delay, interval, max(interval, maxRejectedPause))
		} else {
			delay = interval
		}
	}
}

func (p *prober) probe(ctx context.Context) (Claim, error) {
	if ctx.Err() != nil {
		return Claim{}, ctx.Err()
	}

	if time.Now().After(p.expires) || !p.bundle.Equal(p.tracker.plan.Load().Bundle) {
		p.disconnect()
	}

	reused := p.conn != nil

	claim, err := p.exchange(ctx)
	if err != nil && reused { // the remote proxy may have restarted
		return p.exchange(ctx)
	}

	return claim, err
}

// exchange sends one probe. It disconnects after an error, so a late response is never taken for the next one.
func (p *prober) exchange(ctx context.Context) (claim Claim, err error) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()

	defer func() {
		if err != nil {
			p.disconnect()
		}
	}()

	if p.conn == nil {
		if err := p.connect(ctx); err != nil {
			return Claim{}, err
		}
	}

	conn := p.conn

	stop := context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Now()) })
	defer stop()

	if _, err := conn.Write([]byte{'?'}); err != nil {
		return Claim{}, err
	}

	claim, err = ReadClaim(conn)
	if err != nil {
		return Claim{}, err
	}

	// Instances on different nodes can have the same server name, and an address can move to another node.
	if claim.Node != p.target.Node || claim.Instance != p.target.Instance {
		return Claim{}, fmt.Errorf("%w: it is from instance %q on node %q", errInvalidClaim, claim.Instance, claim.Node)
	}

	return claim, nil
}

func (p *prober) connect(ctx context.Context) error {
	plan := p.tracker.plan.Load()

	leaf := plan.leaf(p.group.source)
	if leaf == nil {
		return ca.ErrNoLeaf
	}

	config := ca.ClientConfig(ca.ClientOptions{
		Leaf:       func() (*tls.Certificate, error) { return leaf.TLS(), nil },
		Bundle:     func() ca.Bundle { return plan.Bundle },
		Accept:     ca.Expect(p.group.service),
		ServerName: p.target.ServerName,
		ALPN:       []string{ALPN},
	})

	// Envoy ignores an unknown protocol, and could pass a completed connection to the application.
	verify := config.VerifyConnection
	config.VerifyConnection = func(state tls.ConnectionState) error {
		if state.NegotiatedProtocol != ALPN {
			return errUnsupported
		}

		return verify(state)
	}

	socket, err := p.tracker.cfg.Dial(ctx, "tcp", p.target.Address)
	if err != nil {
		return err
	}

	p.conn = tls.Client(socket, config)
	if err := p.conn.HandshakeContext(ctx); err != nil {
		if ctx.Err() != nil {
			return err
		}

		return fmt.Errorf("%w: %w", errRejected, err)
	}

	validFor := time.Until(p.conn.ConnectionState().PeerCertificates[0].NotAfter)
	p.bundle = plan.Bundle
	p.expires = time.Now().Add(min(retry.Spread(maxLinkAge), validFor))

	return nil
}

func (p *prober) disconnect() {
	if p.conn != nil {
		_ = p.conn.NetConn().Close() // without close_notify, which could block
		p.conn = nil
	}
}
