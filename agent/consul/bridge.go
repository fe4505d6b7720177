package consul

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"

	agentidentity "github.com/meshd/meshd/agent/identity"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
)

// Agent provides the parts of the agent that a bridge depends on.
type Agent struct {
	Log      *slog.Logger
	Node     string
	View     *view.View
	Identity *agentidentity.Manager
	Feed     *feed.Server
	// Planner is first called once the sources run.
	Planner     func() *proxyhost.Manager
	MeshAddress func() string
	// RelaySocket is where the proxy reaches the Relay. Listen opens it for the proxy alone.
	RelaySocket string
	Listen      func(context.Context) (net.Listener, error)
}

// Sources returns the sources of a bridge with a valid Config. The import follows the export, because other hosts can write to Consul.
func Sources(cfg Config, agent Agent) []source.Source {
	if cfg.Connect != nil {
		cfg.Connect = &Connect{Socket: agent.RelaySocket}
	}

	importer := NewImporter(cfg, agent.MeshAddress)
	all := []source.Source{NewExporter(cfg, agent.Node, bridgeProxy{agent}), importer}

	if cfg.Connect != nil {
		all = append(all, NewRelay(cfg, importer, relayHost(cfg, agent)))
	}

	return all
}

// RelayTopics returns the topics of the services that a bridge may offer to Consul's sidecars. cfg is nil on other hosts.
func RelayTopics(cfg *Config, seen *view.Snapshot) (all []view.Topic) {
	if cfg == nil || cfg.Connect == nil {
		return nil
	}
	for _, service := range cfg.bridgedServices(seen) {
		all = append(all, view.Bridged(service), view.Intentions(service))
	}
	return append(all, view.Addresses())
}

func (c Config) bridgedServices(seen *view.Snapshot) []catalog.Name {
	return seen.Directory().Services(cmp.Or(c.Import.Namespace, catalog.DefaultNamespace))
}

// relayHost connects the bridge's relay to this host.
func relayHost(cfg Config, agent Agent) Host {
	serviceID := func(n catalog.Name) spiffe.ID {
		return spiffe.Service(agent.Identity.TrustDomain(), n.Namespace, n.Name)
	}
	leafOf := func(caller catalog.Name) (*tls.Certificate, error) {
		if leaf := agent.Identity.Leaves().Leaf(serviceID(caller)); leaf != nil {
			return leaf.TLS(), nil
		}
		return nil, fmt.Errorf("the bridge has no certificate for %s: import the service, and allow this node to run it", caller.Short())
	}
	remote := &remoteDecisions{view: agent.View, trustDomain: agent.Identity.TrustDomain}
	return Host{
		Log: agent.Log, Node: agent.Node, Listen: agent.Listen, Identity: serviceID, Changed: agent.View.ContentChanged,
		Datacenters: remote.datacenters, AuthorizeRemote: remote.authorize,
		AwaitCertificate: func(ctx context.Context, caller catalog.Name) error {
			for {
				changed := agent.Identity.Leaves().Changed()
				if _, err := leafOf(caller); err == nil || ctx.Err() != nil {
					return err
				}
				select {
				case <-changed:
				case <-ctx.Done():
				}
			}
		},
		Instances: func() (all []catalog.Instance, known bool) {
			seen := agent.View.Snapshot()
			for _, service := range cfg.bridgedServices(seen) {
				use, _ := catalog.SelectEndpoints(plan.Lookup(seen, view.Bridged(service)).Endpoints)
				for _, e := range use {
					all = append(all, e.Instance)
				}
			}
			return all, seen.Directory() != nil
		},
		Revoked: func(chain []*x509.Certificate) bool {
			return slices.ContainsFunc(chain, func(c *x509.Certificate) bool {
				return agent.Identity.Roots().IsRevokedIn(agent.Identity.TrustDomain(), ca.KeyOf(c))
			})
		},
		TLS: func(caller, service catalog.Name, serverName, alpn string) *tls.Config {
			return ca.ClientConfig(ca.ClientOptions{
				Bundle: agent.Identity.Roots, Accept: ca.Expect(serviceID(service)), ServerName: serverName, ALPN: []string{alpn},
				Leaf: func() (*tls.Certificate, error) { return leafOf(caller) },
			})
		},
	}
}

// bridgeProxy implements Proxy.
type bridgeProxy struct{ agent Agent }

func (b bridgeProxy) Changed() <-chan struct{} { return b.agent.Feed.Changed() }

func (b bridgeProxy) Behind(from catalog.Name, u catalog.Upstream) ([]proxy.Cluster, error) {
	name, config := plan.ListenerName(from, u, ""), b.agent.Planner().State().Config
	at := slices.IndexFunc(config.Listeners, func(l proxy.Listener) bool { return l.Name == name })
	switch {
	case len(b.agent.Feed.Status()) == 0:
		return nil, errors.New("mesh-proxy is not running on the bridge host")
	case at < 0 || !slices.ContainsFunc(b.agent.Planner().Listeners(), func(l proxyhost.ListenerStatus) bool { return l.Name == name && (l.Open || l.Held) }):
		return nil, errors.New("the port is not open on the bridge host: run meshctl check")
	}
	names := []string{config.Listeners[at].Cluster}
	for _, c := range config.Clusters {
		if c.Name != names[0] {
			continue
		}
		if router, err := c.Router(); err == nil {
			for _, target := range router.Targets {
				names = append(names, c.ClusterOf(target))
			}
		}
	}
	return slices.DeleteFunc(slices.Clone(config.Clusters), func(c proxy.Cluster) bool { return !slices.Contains(names, c.Name) }), nil
}
