package feed

import "time"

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
	defer s.mu.Unlock()

	var closing []ProxyStatus

	for sess := range s.sessions {
		if sess.status.Proxy == proxyID && sess.status.State == Draining && sess.closes {
			sess.enqueue(Frame{Close: &CloseSessions{Within: within, Reason: reason}})
			closing = append(closing, sess.status)
		}
	}

	return closing
}
