package appdial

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
	"github.com/meshd/meshd/proxy/internal/httppool"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/sock"
)

const relayTimeout = 5 * time.Second

// Relay is a destination behind the agent. Each connection has one caller's identity, so callers never share a pool.
type Relay struct {
	spec proxy.Relay

	mu      sync.Mutex
	callers map[spiffe.ID]*App
	retired bool
}

// AppFor returns the destination with a caller's own pools.
func (r *Relay) AppFor(d *Dialer, in *proxy.Inbound, caller spiffe.ID) *App {
	r.mu.Lock()
	defer r.mu.Unlock()
	if app := r.callers[caller]; app != nil {
		return app
	}

	app, cfg := &App{Local: in.Local}, d.RelayPools
	cfg.ConnectTimeout = relayTimeout
	app.pools.Store(new(httppool.New(cfg, in.Protocol, func(ctx context.Context, v httppool.Version) (net.Conn, error) {
		if v == httppool.V2 {
			return r.Dial(ctx, caller, link.HTTP2)
		}
		return r.Dial(ctx, caller, link.HTTP1)
	})))
	r.callers[caller] = app
	if r.retired {
		app.Retire()
	}
	return app
}

func (r *Relay) retire() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.retired = true
	for _, app := range r.callers {
		app.Retire()
	}
}

// Dial returns once the agent has connected, so that the caller can safely retry a failure elsewhere. The connection implements sock.Duplex.
func (r *Relay) Dial(ctx context.Context, caller spiffe.ID, alpn string) (net.Conn, error) {
	nc, err := new(net.Dialer).DialContext(ctx, "unix", r.spec.Socket)
	if err != nil {
		return nil, err
	}
	_ = nc.SetDeadline(time.Now().Add(relayTimeout))
	err = json.NewEncoder(nc).Encode(proxy.RelayRequest{Relay: r.spec, Caller: caller, ALPN: alpn})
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
