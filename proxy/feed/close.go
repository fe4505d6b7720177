package feed

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/internal/delta"
)

// olderDrainTime is the default --drain-timeout, within which a process without Hello.Closes stops once it is told to.
const olderDrainTime = 30 * time.Second

// CloseSessions asks an old (draining) process to close its connections gradually and exit. It is only sent to processes that
// advertise Hello.Closes. It never extends an earlier deadline.
type CloseSessions struct {
	Within time.Duration `json:"within"`
	// Reason is a phrase for logs and status output.
	Reason string `json:"reason"`
}

// CloseRequests returns the channel that receives the agent's requests to close this process's sessions. If several are pending,
// it delivers the most urgent one.
func (c *Client) CloseRequests() <-chan CloseSessions { return c.closeRequests }

// requestClose handles a CloseSessions frame. Only Run's goroutine calls it, so the send never blocks.
func (c *Client) requestClose(request CloseSessions) {
	select {
	case pending := <-c.closeRequests:
		if pending.Within < request.Within {
			request = pending
		}
	default:
	}

	c.closeRequests <- request
}

// CloseOld makes all old processes of a proxy close their sessions gradually within the given time, and returns their status.
// It includes processes of older releases, and doesn't block. A process that misses the deadline is killed.
func (s *Server) CloseOld(proxyID string, within time.Duration, reason string) []ProxyStatus {
	s.mu.Lock()

	for _, p := range s.processes {
		if p.status().Proxy == proxyID && s.isOld(p) {
			s.closeWithin(context.Background(), p, within, reason)
		}
	}

	s.mu.Unlock()

	return slices.DeleteFunc(s.Status(), func(p ProxyStatus) bool { return p.Proxy != proxyID || p.State != Draining })
}

// closeWithin sets a process's deadline, unless it has an earlier one. Server.mu is held, here and below.
func (s *Server) closeWithin(ctx context.Context, p *process, within time.Duration, reason string) {
	deadline := time.Now().Add(within)
	if !p.closeBy.IsZero() && !deadline.Before(p.closeBy) {
		return
	}

	s.cfg.Log.LogAttrs(ctx, slog.LevelWarn, "closing the sessions of an old proxy process",
		slog.Int("pid", p.status().PID), slog.Duration("within", within), slog.String("reason", reason))

	p.closeBy, p.closeReason = deadline, reason
	p.sendClose()
	s.processesChanged()
	s.announce()
}

// sendClose sends a process its deadline, if it has one.
func (p *process) sendClose() {
	if p.session != nil && p.session.closes && !p.closeBy.IsZero() {
		p.session.enqueue(Frame{Close: &CloseSessions{Within: max(time.Until(p.closeBy), 0), Reason: p.closeReason}})
	}
}

// closeOlderRelease makes a process without Hello.Closes meet its deadline. It tells the process to stop, which closes connections
// gradually, and sends an empty plan at the deadline, which closes the rest. Unlike a signal, neither reaches the active process, and
// both work across PID namespaces.
func (p *process) closeOlderRelease() {
	sess := p.session
	if sess == nil || sess.closes {
		return
	}

	left := time.Until(p.closeBy)
	if left <= olderDrainTime && !sess.toldToStop {
		sess.toldToStop = true
		sess.enqueue(Frame{State: &SetTo{To: Draining}})
	}

	if left <= 0 {
		sess.evicted = true
		sess.wake()
	}
}

// nextEvictionFrame returns the empty plan once the process can take it, and the zero Frame before and after that.
func (s *Server) nextEvictionFrame(sess *session) (Frame, error) {
	if sess.sent != 0 || sess.emptied {
		return Frame{}, nil
	}

	parts, err := proxy.Split(proxy.Config{})
	if err != nil {
		return Frame{}, err
	}

	s.seq++
	sess.emptied = true

	return s.startPlan(sess, &wanted{planSeq: s.seq, parts: delta.Parts{}.With(parts, nil)}), nil
}
