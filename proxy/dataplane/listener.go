package dataplane

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/listen"
	"github.com/meshd/meshd/proxy/sock"
)

// acceptPause is how long accepting pauses after an error such as "too many open files".
const acceptPause = 20 * time.Millisecond

// listenerKind is what is done with the connections of a kind of listener.
type listenerKind struct {
	direction flow.Direction
	serve     serveFunc
}

// A serveFunc serves one connection until it is over, closes it, and calls done. It may leave that to another goroutine. listener is the
// name of the listener.
type serveFunc func(p *Plane, ctx context.Context, nc *sock.Conn, listener string, done func())

// blocking is the serveFunc of a function that returns when the connection is over.
func blocking(serve func(*Plane, context.Context, *sock.Conn, string)) serveFunc {
	return func(p *Plane, ctx context.Context, nc *sock.Conn, listener string, done func()) {
		defer done()
		serve(p, ctx, nc, listener)
	}
}

// listenerKinds is the table of kinds. A new kind is a row here and a file with its serve function.
func listenerKinds() map[proxy.ListenerKind]listenerKind {
	return map[proxy.ListenerKind]listenerKind{
		proxy.ListenRelay:    {flow.Inbound, blocking((*Plane).serveRelay)},
		proxy.ListenMesh:     {flow.Inbound, (*Plane).serveMesh},
		proxy.ListenGateway:  {flow.Outbound, blocking((*Plane).serveIngress)},
		proxy.ListenUpstream: {flow.Outbound, blocking((*Plane).serveUpstream)},
		proxy.ListenForward:  {flow.Outbound, blocking((*Plane).serveForward)},
		proxy.ListenGuarded:  {flow.Outbound, blocking((*Plane).serveUpstream)},
		proxy.ListenCaptured: {flow.Outbound, blocking((*Plane).serveCaptured)},
	}
}

// listener is one socket that connections are accepted from.
type listener struct {
	listenerKind
	name   string
	kind   proxy.ListenerKind
	cookie uint64
	ln     net.Listener // TCP or, for an upstream, unix
	open   atomic.Int64
}

// Listeners returns duplicates of the sockets of the plan, by listener name. The caller owns them.
func (p *Plane) Listeners() (map[string]*os.File, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	out := make(map[string]*os.File, len(p.listeners))
	failed := p.networks.export(out)
	for name, l := range p.listeners {
		err := errors.ErrUnsupported
		if socket, ok := l.ln.(interface{ File() (*os.File, error) }); ok {
			out[name], err = socket.File()
		}
		if err != nil {
			failed = fmt.Errorf("duplicate the socket of listener %s: %w", name, err)
		}
	}
	if failed != nil {
		for _, f := range out {
			_ = f.Close()
		}
		return nil, failed
	}
	return out, nil
}

// listen opens and closes listeners as a plan says. p.mu is held.
func (p *Plane) listen(ctx context.Context, wanted []proxy.Listener, sockets map[string]*os.File) {
	if p.draining.Load() {
		return
	}
	keep := make(map[string]bool, len(wanted))
	for _, want := range wanted {
		if want.Kind == proxy.ListenSeed {
			continue // see networks
		}
		keep[want.Name] = true
		file := sockets[want.Name]
		have := p.listeners[want.Name]
		if file == nil {
			if have == nil {
				p.log.LogAttrs(ctx, slog.LevelWarn, "listener waits for its socket", slog.String("listener", want.Name))
			}
			continue
		}
		cookie, err := listen.Cookie(file)
		if err == nil && have != nil && have.cookie == cookie && have.kind == want.Kind {
			continue
		}
		var l *listener
		if err == nil {
			l, err = newListener(want, file, cookie)
		}
		if err != nil {
			p.log.LogAttrs(ctx, slog.LevelError, "socket can't be used", slog.String("listener", want.Name), slog.Any("error", err))
			continue
		}
		if have != nil {
			_ = have.ln.Close()
		}
		p.listeners[want.Name] = l
		if p.spawn != nil {
			p.spawn(l)
		}
	}
	for name, l := range p.listeners {
		if !keep[name] {
			_ = l.ln.Close()
			delete(p.listeners, name)
		}
	}
}

func newListener(want proxy.Listener, file *os.File, cookie uint64) (*listener, error) {
	ln, err := fileListener(want.Kind, file)
	if err != nil {
		return nil, fmt.Errorf("listen on %s: %w", want.Address, err)
	}
	if !listen.BoundTo(file, want.Address) {
		_ = ln.Close()
		return nil, fmt.Errorf("listen on %s: the socket is bound to %s", want.Address, ln.Addr())
	}
	return &listener{listenerKind: listenerKinds()[want.Kind], name: want.Name, kind: want.Kind, cookie: cookie, ln: ln}, nil
}

func (p *Plane) closeListeners() {
	for name, l := range p.listeners {
		_ = l.ln.Close()
		delete(p.listeners, name)
	}
}

func (p *Plane) accept(ctx context.Context, l *listener) {
	if udp, ok := l.ln.(datagramSocket); ok {
		p.receive(ctx, l, udp.Socket)
		return
	}
	overload := p.metrics.Refused.WithLabelValues(string(l.direction), string(ReasonOverload))
	done := func() {
		l.open.Add(-1)
		p.accepted.Add(-1)
		p.serving.Done()
	}
	for {
		nc, err := l.ln.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil {
			p.log.LogAttrs(ctx, slog.LevelWarn, "accept failed", slog.String("listener", l.name), slog.Any("error", err))
			select {
			case <-time.After(acceptPause):
				continue
			case <-ctx.Done():
				return
			}
		}
		s, ok := nc.(sock.Stream)
		if l.open.Add(1) > int64(p.current().limits.Connections) || p.pressure.level.Load() >= shedConnections || !ok { // TCP and unix sockets are streams
			l.open.Add(-1)
			overload.Inc()
			reset(nc)
			continue
		}
		p.accepted.Add(1)
		p.serving.Add(1)
		go func() {
			// Clients of gateways keep the more patient probes of package net: a phone may be out of reach for a while.
			if tc, ok := nc.(*net.TCPConn); ok && l.kind != proxy.ListenGateway {
				_ = tc.SetKeepAliveConfig(dial.KeepAlive()) // it fails if the connection is gone already
			}
			l.serve(p, ctx, sock.New(s), l.name, done)
		}()
	}
}

// reset ends a connection so that its peer can't take it for complete: with RST, and without TLS's close_notify.
func reset(nc net.Conn) {
	nc = under(nc)
	if l, ok := nc.(interface{ SetLinger(sec int) error }); ok {
		_ = l.SetLinger(0) // it fails if the connection is closed
	}
	_ = nc.Close()
}

// under returns the connection below every layer of TLS.
func under(nc net.Conn) net.Conn {
	for {
		layer, ok := nc.(interface{ NetConn() net.Conn })
		if !ok {
			return nc
		}
		nc = layer.NetConn()
	}
}
