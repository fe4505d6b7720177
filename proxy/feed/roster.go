package feed

import "slices"

// tagLength keeps the socket paths that contain a tag short.
const tagLength = 8

// Roster lists old processes by Client.Tag. The active process reports it, so that the agent can stop waiting for a process that it
// can't inspect, such as one in another container.
type Roster struct {
	// Draining are the processes that may have connections. Drained have none, but are still running.
	Draining []string `json:"draining,omitempty"`
	Drained  []string `json:"drained,omitempty"`
	// Complete is set if there are no other old processes.
	Complete bool `json:"complete,omitempty"`
}

// Tag returns a short name that identifies this process in a Roster.
func (c *Client) Tag() string { return tagOf(c.session) }

func tagOf(session string) string { return session[:min(len(session), tagLength)] }

// knownToBeDrained reports whether the active process knows that a disconnected process has no connections left. Server.mu is held.
func (s *Server) knownToBeDrained(p *process) bool {
	active := s.active(p.lastStatus.Proxy)
	if active == nil || active.roster == nil {
		return false
	}

	tag := tagOf(p.lastStatus.Session)
	if slices.Contains(active.roster.Drained, tag) {
		return true
	}

	// A process that is visibly running must exit, except for the first one outside systemd.
	if p.handle != nil && !s.supervisesActive(p) {
		return false
	}

	return active.roster.Complete && !slices.Contains(active.roster.Draining, tag)
}
