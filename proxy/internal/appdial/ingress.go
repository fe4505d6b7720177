package appdial

import (
	"context"
	"log/slog"
	"net"
	"net/netip"
	"sync"

	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/sock"
)

// This file keeps the clients of ingress gateways from appearing as localhost, which many applications trust.

// ingressApps holds an application's connections for the clients of ingress gateways. They are never shared with calls from services,
// because the application sees a different source address.
type ingressApps struct {
	build func(link netip.Addr) *App

	mu      sync.Mutex
	byLink  map[netip.Addr]*App // by the local address of the mesh connection
	retired bool
}

// ingressSource is the source address setting of an App that ForIngress returns.
type ingressSource struct {
	link   netip.Addr
	warned sync.Once
}

// ForIngress returns the same application, with connections that come from link, the address at which the call reached this host. If
// that address is unsuitable, they come from another one; see dial.RemoteSource.
func (a *App) ForIngress(link netip.Addr) *App {
	apps := a.ingress
	if apps == nil {
		return a
	}

	if link.IsLoopback() {
		link = netip.Addr{} // they are all equally unsuitable
	}

	apps.mu.Lock()
	defer apps.mu.Unlock()

	app := apps.byLink[link]
	if app == nil {
		app = apps.build(link)
		apps.byLink[link] = app

		if apps.retired {
			app.Retire()
		}
	}

	return app
}

// each calls visit for every App. The receiver may be nil.
func (apps *ingressApps) each(visit func(*App)) {
	if apps == nil {
		return
	}

	apps.mu.Lock()
	defer apps.mu.Unlock()

	for _, app := range apps.byLink {
		visit(app)
	}
}

// retire retires the current and future Apps. The receiver may be nil.
func (apps *ingressApps) retire() {
	if apps == nil {
		return
	}

	apps.mu.Lock()
	apps.retired = true
	apps.mu.Unlock()

	apps.each((*App).Retire)
}

// connectForIngress is connect for an App that ForIngress has returned.
func (d *Dialer) connectForIngress(ctx context.Context, app *App) (*sock.Conn, error) {
	// Without the list, the connection might come from localhost although the host has a better address.
	own, err := d.own.Addresses()
	if err != nil {
		return nil, err
	}

	conn, err := d.connect(dial.NotFromLocalhost(ctx, append([]netip.Addr{app.source.link}, own...)), app)
	if err != nil {
		return nil, err
	}

	if local, ok := conn.LocalAddr().(*net.TCPAddr); ok && local.IP.IsLoopback() {
		app.source.warned.Do(func() {
			d.Log.WarnContext(ctx, "ingress gateway clients reach an application from a loopback address, because its network has no other usable address",
				slog.String("address", app.Local), slog.String("source", local.IP.String()))
		})
	}

	return conn, nil
}
