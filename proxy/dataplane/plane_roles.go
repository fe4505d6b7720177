package dataplane

import (
	"context"
	"log/slog"
	"net"
	"time"

	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/internal/roles"
)

func newRoleTracker(cfg Config, dialer *dial.Dialer) *roles.Tracker {
	config := cfg.Roles
	config.Log = cfg.Log
	config.Dial = func(ctx context.Context, _, address string) (net.Conn, error) { return dialer.TCP(ctx, address) }

	return config.NewTracker()
}

// SetFollowing records whether the plane runs the latest plan of an attached agent. If not, it probes instances for their roles,
// and checks that the kernel still has the rules that staged ports use.
func (p *Plane) SetFollowing(following bool) {
	p.roles.SetFollowing(following)
	p.holds.setFollowing(following)
	p.swap.Detached.Store(!following)

	if p.swap.Needed(&p.plan.current().config) {
		p.activity.touch()
	}
}

// applyRoles recompiles the plan with the latest results of role probes.
func applyRoles(ctx context.Context, p *Plane) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.stopped {
		return
	}

	c, err := p.compile(p.roles.Resolved(), p.plan.current().keys, compileOptions{}) //nolint:contextcheck // as in Apply
	if err != nil {
		p.log.LogAttrs(ctx, slog.LevelError, "cannot apply the results of role probes", slog.Any("error", err))
		return
	}

	p.replace(ctx, time.Now(), c)
}

// serveRoleProbes reports an instance's role to a caller that the intentions may allow. The link isn't in the connection table, so the
// caller is authorized again for each probe. begun is the snapshot at the start of the handshake.
func serveRoleProbes(ctx context.Context, p *Plane, l *inboundLink, conn net.Conn, begun *snapshot) {
	trustEpoch := begun.trustEpoch

	p.roles.Serve(ctx, conn, l.name, func() bool {
		return !p.shutdown.draining.Load() && p.plan.current().inboundForProbe(l, trustEpoch) != nil
	})

	_ = l.socket.Close()
}

// inboundForProbe returns the port that a link asks about, or nil unless its caller is still trusted, and the intentions may allow it.
// trustEpoch is from the start of the link's handshake.
func (s *snapshot) inboundForProbe(l *inboundLink, trustEpoch uint64) *inboundRoute {
	in := s.inbounds[l.name]
	if in == nil || s.trustEpoch != trustEpoch || l.auth.Proof().Expired(time.Now()) || !in.policy.MayAllow(l.source) {
		return nil
	}

	return in
}
