package view

import (
	"log/slog"
	"time"
)

// setPaused withdraws or restores the connection of a stream that stays open. A paused server can't deliver changes or
// serve calls, so the rest of the agent must behave as in any other outage.
func (v *View) setPaused(connection Connection, paused bool) {
	server := slog.String("server", connection.Server)

	if !paused {
		v.cfg.Log.Info("the servers' store is available again", server)

		connection.Since = time.Now()
		v.setConnection(&connection)

		return
	}

	v.cfg.Log.Warn("the servers' store is unavailable; using the last known state", server)

	v.mu.Lock()
	v.failure = connection.Server + ": the servers are waiting for their store or a quorum"
	v.mu.Unlock()

	v.setConnection(nil)
}
