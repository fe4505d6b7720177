package http2

import (
	"slices"

	"github.com/meshd/meshd/proxy/sock"
)

// suspect reports whether the connection must get no new exchanges for now. A pool never gives up on the exchanges in progress: the
// owner of the socket decides when it is lost. PINGs cover what TCP can't see, such as the path beyond a mesh gateway.
func (uc *clientConn) suspect() bool {
	pinged := uc.pinged.Load()
	if pinged != 0 && sock.Nanotime()-pinged > int64(uc.pool.cfg.PingTimeout) {
		return true
	}

	return sock.Suspect(uc.nc.Socket())
}

// checkLiveness puts a connection that has recovered back to work, and sends a PING if one is due. Only the reader may call it.
func (uc *clientConn) checkLiveness(now int64) {
	suspect := uc.suspect()
	if uc.wasSuspect && !suspect {
		uc.pool.assignQueued()
	}

	uc.wasSuspect = suspect

	uc.mu.Lock()
	newest := uc.highestID
	uc.mu.Unlock()

	// Quiet streams aren't pinged repeatedly, because TCP gives up much sooner on a connection with unacknowledged data.
	after := int64(uc.pool.cfg.PingAfter)
	if after > 0 && newest != uc.pingedFor && now-uc.lastHeard > after {
		uc.pingedFor = newest
		uc.sendPing(now)
	}
}

// sendPing checks that the remote side is still alive, unless a PING is outstanding.
func (uc *clientConn) sendPing(now int64) {
	if !uc.pinged.CompareAndSwap(0, now) {
		return
	}

	uc.mu.Lock()
	defer uc.mu.Unlock()

	uc.ping(uint64(now)) //nolint:gosec // any number will do
}

// retireSuspect makes room for a new connection in a full pool, and reports whether it could. p.mu must be held.
func (p *Pool) retireSuspect() bool {
	i := slices.IndexFunc(p.conns, (*clientConn).suspect)
	if i < 0 {
		return false
	}

	uc := p.conns[i]
	p.retireLocked(uc)

	if uc.active == 0 {
		uc.nc.Interrupt()
	}

	return true
}
