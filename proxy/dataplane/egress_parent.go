package dataplane

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/egress"
	"github.com/meshd/meshd/proxy/l7"
)

// parentTimeout is how long a parent proxy may take to resolve a host and connect to it.
const parentTimeout = 2 * dial.HostTimeout

// parentAddresses returns the addresses of a rule's parent proxy, if it may be asked for t.
func (d *egressDialer) parentAddresses(ctx context.Context, rule *egress.Rule, t egress.Target) (found []netip.Addr, err error) {
	if err := rule.CheckProxied(t); err != nil {
		return nil, err
	}
	if a := rule.Parent.Addr(); a.IsValid() {
		found = []netip.Addr{a}
	} else if found, err = d.dialer.Addresses(ctx, rule.Parent.Host); err != nil {
		return nil, fmt.Errorf("parent proxy: %w", err)
	}
	return rule.Parent.Usable(found)
}

// dialParent connects to a parent proxy and, if tunnel is set, through it to the target.
func (d *egressDialer) dialParent(ctx context.Context, parent *egress.Parent, addresses []netip.Addr, to egress.Target, tunnel bool) (*net.TCPConn, error) {
	conn, err := d.dialer.First(ctx, "the parent proxy "+parent.Host, strconv.Itoa(int(parent.Port)), addresses)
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

// needsTunnel reports whether a plaintext request can't be addressed to a parent proxy. Tunnels are the exception, because most
// proxies allow them only to port 443. A response to TRACE would contain the credentials.
func (r *request) needsTunnel(in *inboundRoute) bool {
	head := &r.ex.Request
	return in.appVersion(r.version) == v2 || r.ex.Upgrade != "" || strings.EqualFold(view(head.Method), "TRACE") || !strings.HasPrefix(view(head.Path), "/")
}

// addressToParent gives a request an absolute URL (RFC 9112, section 3.2.2) and the parent proxy's credentials.
func (r *request) addressToParent(parent *egress.Parent) *l7.Error {
	authorization, err := parent.Authorization()
	if err != nil {
		return &l7.Error{Reason: l7.ConnectFailed, Advice: err.Error(), Err: err}
	}
	head, from := &r.ex.Request, len(r.scratch)
	r.scratch = append(append(append(r.scratch, "http://"...), head.Authority...), head.Path...)
	if head.Path = r.scratch[from:]; authorization != "" {
		head.Fields.Set(bytesOf("Proxy-Authorization"), bytesOf(authorization))
	}
	return nil
}

// parentError returns the error that replaces a parent proxy's own response, or nil. Squid's error pages quote the request, including
// its credentials. The reason must not be ConnectFailed, because the external host may have received the request.
func (o *outside) parentError(head *l7.ResponseHead) *l7.Error {
	if o.parent == nil {
		return nil
	}
	if _, squid := head.Fields.Value("x-squid-error", 0); !squid && head.Status != egress.StatusProxyAuth {
		return nil
	}
	err := o.parent.Refusal(head.Status)
	return &l7.Error{Reason: l7.UpstreamProtocol, Advice: err.Error(), Err: err}
}
