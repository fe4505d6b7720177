package appdial

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/egress"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// parentTimeout is how long a parent proxy may take to resolve a host and connect to it.
const parentTimeout = 2 * dial.HostTimeout

// maxEgressHosts limits the number of external hosts that have connection pools.
const maxEgressHosts = 1024

// Hosts holds the egress rules and the external hosts that were called under them. It is kept until the rules change.
type Hosts struct {
	Rules egress.Rules
	cfg   http2.PoolConfig

	mu    sync.Mutex
	apps  map[HostKey]*App
	roots map[string]*rootsFile // by path: the hosts of a wildcard must not each hold a copy
}

// HostKey identifies the connections to an external host.
type HostKey struct {
	egress.Target
	TLS bool
	// Proxied is set for connections that carry requests to a parent proxy, as opposed to a tunnel through it.
	Proxied bool
}

// NewHosts returns an empty set of hosts, whose pools will use cfg.
func NewHosts(rules egress.Rules, cfg http2.PoolConfig) *Hosts {
	cfg.ConnectTimeout = link.ReceiptTimeout
	return &Hosts{Rules: rules, cfg: cfg, apps: map[HostKey]*App{}, roots: map[string]*rootsFile{}}
}

// Each calls visit for every host, with a lock held.
func (h *Hosts) Each(visit func(*App)) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, app := range h.apps {
		visit(app)
	}
}

// Host returns the connections to an outside host.
func (d *Dialer) Host(h *Hosts, rule *egress.Rule, key HostKey) *App {
	h.mu.Lock()
	defer h.mu.Unlock()
	if app := h.apps[key]; app != nil {
		return app
	}
	for other, app := range h.apps {
		if len(h.apps) < maxEgressHosts {
			break
		}
		app.Retire()
		delete(h.apps, other)
	}
	key.Host = strings.Clone(key.Host) // it may be a view of a head
	to, how, usual := key.Target, &proxy.Outside{}, ":80"
	if key.TLS {
		how.TLS, usual = &proxy.OutsideTLS{ServerName: to.Host, CAFile: cmp.Or(rule.TLS, &catalog.EgressTLS{}).CAFile}, ":443"
		if to.Port == egress.PortHTTP {
			to.Port = egress.PortHTTPS
		}
	}
	how.Authority = strings.TrimSuffix(to.String(), usual)
	app := &App{outside: newOutside(proxy.Inbound{Local: to.String(), Protocol: catalog.ProtocolHTTP, Outside: how})}
	if own := app.outside.roots; own != nil {
		h.roots[own.path] = cmp.Or(h.roots[own.path], own)
		app.outside.roots = h.roots[own.path]
	}
	if key.Proxied {
		app.Parent = rule.Parent
	}
	app.connect = func(ctx context.Context) (*sock.Conn, error) {
		addresses, err := d.Addresses(ctx, rule, to)
		if l7.Resolved(ctx); err != nil {
			return nil, err
		}
		if rule.Parent != nil {
			return d.dialParent(ctx, rule.Parent, addresses, to, !key.Proxied)
		}
		return d.Egress.First(ctx, to.Host, strconv.Itoa(int(to.Port)), addresses)
	}
	d.initPools(app, !to.Addr().IsValid(), h.cfg, catalog.ProtocolAuto)
	h.apps[key] = app
	return app
}

// Addresses resolves and checks the addresses to dial. Each connection uses exactly the addresses checked for it, which prevents
// DNS rebinding. A parent proxy resolves the host itself, so the addresses are the parent proxy's.
func (d *Dialer) Addresses(ctx context.Context, rule *egress.Rule, t egress.Target) ([]netip.Addr, error) {
	ctx, cancel := context.WithTimeout(ctx, dial.HostTimeout)
	defer cancel()
	if rule.Parent != nil {
		return d.parentAddresses(ctx, rule, t)
	}
	own, err := d.own.Addresses()
	found := []netip.Addr{t.Addr()}
	if err == nil && !t.Addr().IsValid() {
		found, err = d.Egress.Addresses(ctx, rule.QueryName(t.Host))
	}
	if err != nil {
		return nil, err
	}
	return rule.Usable(found, own)
}

// parentAddresses returns the addresses of a rule's parent proxy, if it may be asked for t.
func (d *Dialer) parentAddresses(ctx context.Context, rule *egress.Rule, t egress.Target) (found []netip.Addr, err error) {
	if err := rule.CheckProxied(t); err != nil {
		return nil, err
	}
	if a := rule.Parent.Addr(); a.IsValid() {
		found = []netip.Addr{a}
	} else if found, err = d.Egress.Addresses(ctx, rule.Parent.Host); err != nil {
		return nil, fmt.Errorf("parent proxy: %w", err)
	}
	return rule.Parent.Usable(found)
}

// dialParent connects to a parent proxy and, if tunnel is set, through it to the target.
func (d *Dialer) dialParent(ctx context.Context, parent *egress.Parent, addresses []netip.Addr, to egress.Target, tunnel bool) (*sock.Conn, error) {
	conn, err := d.Egress.First(ctx, "the parent proxy "+parent.Host, strconv.Itoa(int(parent.Port)), addresses)
	if err != nil || !tunnel {
		return conn, err
	}
	ctx, cancel := context.WithTimeout(ctx, parentTimeout)
	defer cancel()
	stop := context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Now()) })
	if err = parent.Connect(conn, to); !stop() {
		err = fmt.Errorf("wait for the parent proxy %s: %w", parent.Target, ctx.Err())
	}
	if err != nil {
		_ = conn.Close()
		return nil, err
	}
	return conn, nil
}

// ParentError returns the error that replaces a parent proxy's own response, or nil. Squid's error pages quote the request, including
// its credentials. The reason must not be ConnectFailed, because the external host may have received the request.
func (a *App) ParentError(head *l7.ResponseHead) *l7.Error {
	if a.Parent == nil {
		return nil
	}
	if _, squid := head.Fields.Value("x-squid-error", 0); !squid && head.Status != egress.StatusProxyAuth {
		if head.Status != egress.StatusUnauthorized { // it could come from either the host or the parent proxy
			a.Parent.Accepted()
		}
		return nil
	}
	err := a.Parent.Refusal(head.Status)
	return &l7.Error{Reason: l7.UpstreamProtocol, Advice: err.Error(), Err: err}
}
