package dataplane

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/sock"
)

const relayTimeout = 5 * time.Second

// agentRelay is a destination behind the agent. Each connection has one caller's identity, so callers never share a pool.
type agentRelay struct {
	proxy.Relay

	mu      sync.Mutex
	callers map[spiffe.ID]*application
	retired bool
}

// routeFor returns a copy of in that uses the caller's own pools.
func (r *agentRelay) routeFor(d *appDialer, in *inboundRoute, caller spiffe.ID) *inboundRoute {
	r.mu.Lock()
	defer r.mu.Unlock()
	to := *in
	if to.app = r.callers[caller]; to.app == nil {
		to.app = &application{local: in.Local}
		to.app.pools.Store(new(newPools(d.http2, d.limits.application(), in.Protocol, false, relayTimeout, nil, func(ctx context.Context, v httpVersion) (net.Conn, error) {
			if v == v2 {
				return r.dial(ctx, caller, link.HTTP2)
			}
			return r.dial(ctx, caller, link.HTTP1)
		})))
		if r.callers[caller] = to.app; r.retired {
			to.app.retire()
		}
	}
	return &to
}

func (r *agentRelay) retire() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.retired = true
	for _, app := range r.callers {
		app.retire()
	}
}

// dial returns once the agent has connected, so that the caller can safely retry a failure elsewhere. The connection implements sock.Duplex.
func (r *agentRelay) dial(ctx context.Context, caller spiffe.ID, alpn string) (net.Conn, error) {
	nc, err := new(net.Dialer).DialContext(ctx, "unix", r.Socket)
	if err != nil {
		return nil, err
	}
	_ = nc.SetDeadline(time.Now().Add(relayTimeout))
	err = json.NewEncoder(nc).Encode(proxy.RelayRequest{Relay: r.Relay, Caller: caller, ALPN: alpn})
	var line []byte
	for b := []byte{0}; err == nil && len(line) < flow.MaxCause; line = append(line, b[0]) { // unbuffered: the destination's data follows
		if _, err = io.ReadFull(nc, b); err != nil || b[0] == '\n' {
			break
		}
	}
	if len(line) > 0 {
		err = errors.New(string(line))
	}
	if err != nil {
		_ = nc.Close()
		return nil, err
	}
	_ = nc.SetDeadline(time.Time{})
	socket, _ := nc.(sock.Stream) // always a *net.UnixConn
	return sock.New(socket), nil
}
