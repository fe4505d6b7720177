package agent

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/agent/consul"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/system"
)

// relayHost connects the bridge's relay to this host.
func relayHost(h *host, socket string) consul.Host {
	identity := func(n catalog.Name) spiffe.ID { return spiffe.Service(h.identity.TrustDomain(), n.Namespace, n.Name) }
	leafOf := func(caller catalog.Name) (*tls.Certificate, error) {
		if leaf := h.identity.Leaves().Leaf(identity(caller)); leaf != nil {
			return leaf.TLS(), nil
		}
		return nil, fmt.Errorf("the bridge has no certificate for %s: import the service, and allow this node to run it", caller.Short())
	}
	remote := &remoteDecisions{view: h.view, trustDomain: h.identity.TrustDomain}
	return consul.Host{
		Log: h.log, Node: h.cfg.NodeName, Identity: identity, Changed: h.view.ContentChanged,
		Datacenters: remote.datacenters, AuthorizeRemote: remote.authorize,
		AwaitCertificate: func(ctx context.Context, caller catalog.Name) error {
			for {
				changed := h.identity.Leaves().Changed()
				if _, err := leafOf(caller); err == nil || ctx.Err() != nil {
					return err
				}
				select {
				case <-changed:
				case <-ctx.Done():
				}
			}
		},
		Listen: func(ctx context.Context) (net.Listener, error) {
			l, err := listenLocal(ctx, socket, h.access.gid)
			return proxyListener{l, h.access}, err
		},
		Instances: func() (all []catalog.Instance, known bool) {
			seen := h.view.Snapshot()
			for _, service := range bridgedServices(h) {
				use, _ := catalog.SelectEndpoints(plan.Lookup(seen, view.Bridged(service)).Endpoints)
				for _, e := range use {
					all = append(all, e.Instance)
				}
			}
			return all, seen.Directory() != nil
		},
		Revoked: func(chain []*x509.Certificate) bool {
			return slices.ContainsFunc(chain, func(c *x509.Certificate) bool {
				return h.identity.Roots().IsRevokedIn(h.identity.TrustDomain(), ca.KeyOf(c))
			})
		},
		TLS: func(caller, service catalog.Name, serverName, alpn string) *tls.Config {
			return ca.ClientConfig(ca.ClientOptions{
				Bundle: h.identity.Roots, Accept: ca.Expect(identity(service)), ServerName: serverName, ALPN: []string{alpn},
				Leaf: func() (*tls.Certificate, error) { return leafOf(caller) },
			})
		},
	}
}

// remoteDecisions answers a bridge's questions about other datacenters. Every open connection repeats its question after a
// change, so the results are cached for each snapshot.
type remoteDecisions struct {
	view        *view.View
	trustDomain func() string

	mu       sync.Mutex
	snapshot *view.Snapshot
	since    time.Time
	domains  map[string]string
	results  map[plan.RemoteCall]error
}

// refresh drops outdated results. Intentions expire, so none lasts longer than a second. mu is held.
func (d *remoteDecisions) refresh() {
	if now := d.view.Snapshot(); now != d.snapshot || time.Since(d.since) > time.Second {
		d.snapshot, d.since = now, time.Now()
		d.domains, d.results = plan.Datacenters(now), map[plan.RemoteCall]error{}
	}
}

func (d *remoteDecisions) datacenters() map[string]string {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.refresh()

	return d.domains
}

func (d *remoteDecisions) authorize(peer string, caller, service catalog.Name, port string) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.refresh()

	call := plan.RemoteCall{Peer: peer, Source: caller, Destination: service, Port: port}
	if _, done := d.results[call]; !done {
		d.results[call] = plan.AuthorizeRemote(d.snapshot, d.trustDomain(), call, time.Now())
	}

	return d.results[call]
}

// bridgedServices returns the services that the bridge may offer to Consul's sidecars.
func bridgedServices(h *host) []catalog.Name {
	return h.view.Snapshot().Directory().Services(cmp.Or(h.cfg.Catalog.Consul.Import.Namespace, catalog.DefaultNamespace))
}

// relayTopics returns the topics of the bridged services. It is empty on other hosts.
func relayTopics(h *host) (all []view.Topic) {
	if bridge := h.cfg.Catalog.Consul; bridge == nil || bridge.Connect == nil {
		return nil
	}
	for _, service := range bridgedServices(h) {
		all = append(all, view.Bridged(service), view.Intentions(service))
	}
	return append(all, view.Addresses())
}

// watchRelayTopics returns a function that updates the subscriptions when the mesh's services change.
func watchRelayTopics(h *host) func(context.Context) {
	var known *view.Directory
	return func(context.Context) {
		if now, bridge := h.view.Snapshot().Directory(), h.cfg.Catalog.Consul; now != known && bridge != nil && bridge.Connect != nil {
			known = now
			h.topics.changed.Announce()
		}
	}
}

// proxyListener closes connections from any user other than the proxy's, the agent's and root.
type proxyListener struct {
	net.Listener
	access access
}

// Accept implements net.Listener.
func (l proxyListener) Accept() (net.Conn, error) {
	for {
		c, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		if peer, err := system.PeerOf(c); err == nil && (localapi.IsOwner(peer) || l.access.proxy(peer.UID)) {
			return c, nil
		}
		_ = c.Close()
	}
}
