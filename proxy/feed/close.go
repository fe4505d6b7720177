package feed

import (
	"context"
	"log/slog"
	"slices"
	"time"
)

// CloseSessions asks an old (draining) process to close its connections gradually and exit. It never extends an earlier deadline.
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
// It doesn't block. A process that misses the deadline is killed.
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

// sendClose sends a process its deadline, if it has one. A process that is too old couldn't read the frame.
func (p *process) sendClose() {
	if p.session != nil && p.session.refusal == nil && !p.closeBy.IsZero() {
		p.session.enqueue(Frame{Close: &CloseSessions{Within: max(time.Until(p.closeBy), 0), Reason: p.closeReason}})
	}
}
