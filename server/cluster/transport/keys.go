package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"maps"
	"net"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
)

// renewGrace is how long a replaced gRPC connection stays open for the calls that use it.
const renewGrace = time.Minute

var errKeyRetired = errors.New("its cluster key was retired during the handshake")

// followKeys closes every connection whose cluster key no longer admits a server, until ctx is done.
//
// Whenever the keys change, new calls move to new connections, which authenticate with the new key. No forwarded write is therefore in
// flight on an old connection by the time the old key is retired. For Raft's connections, see raftTransport.client.
func (p *Peer) followKeys(ctx context.Context, l *listener) {
	admission := p.cfg.Admission
	for {
		changed := admission.Changed()
		closeRetired(admission, l.connections())
		closeRetired(admission, p.streams.connections())
		closeRetired(admission, p.pool.dialed())
		select {
		case <-ctx.Done():
			return
		case <-changed:
			p.pool.renew()
		}
	}
}

func closeRetired(admission *ca.Admission, conns []net.Conn) {
	for _, conn := range conns {
		if secure, ok := conn.(interface{ ConnectionState() tls.ConnectionState }); !ok || !admission.Admits(secure.ConnectionState()) {
			_ = closeAbruptly(conn) // its owner sees the error, and forgets it
		}
	}
}

// connections returns the accepted connections.
func (l *listener) connections() (all []net.Conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for conn := range l.open {
		all = append(all, conn)
	}
	return all
}

// connections returns Raft's connections in both directions.
func (s *raftStreams) connections() (all []net.Conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for stream := range s.open {
		all = append(all, stream.Conn)
	}
	return all
}

// dialed returns the TLS connections that carry the pool's calls.
func (p *pool) dialed() (all []net.Conn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, c := range slices.AppendSeq(slices.Collect(maps.Values(p.connections)), maps.Keys(p.draining)) {
		if conn := c.dialed.Load(); conn != nil {
			all = append(all, conn)
		}
	}
	return all
}

// renew makes later calls open new connections. Calls in flight get renewGrace to finish.
func (p *pool) renew() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, c := range p.connections {
		p.draining[c] = struct{}{}
		time.AfterFunc(renewGrace, func() {
			_ = c.conn.Close() // it is no longer used
			p.mu.Lock()
			defer p.mu.Unlock()
			delete(p.draining, c)
		})
	}
	clear(p.connections)
}
