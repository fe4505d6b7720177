package consul

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/retry"
)

// The ports on which the bridge represents mesh instances. They are below the ranges of Nomad and of Consul's sidecars.
const minPort, maxPort = 17000, 18999

// maxRelayed limits the open connections of one listener.
const maxRelayed = 4096

// maxRequests keeps the connections of a Relay and an Importer together below the 200 that a Consul agent accepts from one address.
const maxRequests = 32

// Connect is the connect block, which makes the bridge exchange calls with Consul's sidecars.
type Connect struct {
	// Socket is where the proxy reaches the Relay. The agent sets it.
	Socket string `json:"-"`
}

// Host provides the agent state that a Relay depends on.
type Host struct {
	Log  *slog.Logger
	Node string
	// Listen opens Connect.Socket for the proxy alone.
	Listen func(context.Context) (net.Listener, error)
	// Instances returns the mesh instances that should receive traffic, or false if they aren't known yet. Changed signals a change.
	Instances func() ([]catalog.Instance, bool)
	Changed   changes.Source
	Identity  func(catalog.Name) spiffe.ID
	// TLS returns the configuration for calling a mesh instance as caller.
	TLS func(caller, service catalog.Name, serverName, alpn string) *tls.Config
	// AwaitCertificate blocks until this host has a caller's mesh certificate, or ctx is done.
	AwaitCertificate func(ctx context.Context, caller catalog.Name) error
	// Datacenters returns the trust domains of the peers that are datacenters, by peer. Changed signals a change.
	Datacenters func() map[string]string
	// AuthorizeRemote applies the mesh's intentions for PEER:caller. Changed signals that the result may differ.
	AuthorizeRemote func(peer string, caller, service catalog.Name, port string) error
	// Revoked reports whether the mesh has revoked a key in an instance's certificate chain.
	Revoked func([]*x509.Certificate) bool
}

// Relay carries calls between the mesh and Consul's sidecars under the caller's own identity. It is a source only to
// report its problems.
type Relay struct {
	source.Latest
	cfg      Config
	host     Host
	importer *Importer

	transport consul.Transport
	client    *api.Client
	running   sync.WaitGroup
	ports     map[string]*exposed // by Consul service ID; used only by reconcile
	lastPort  int
	// The Consul agent's datacenter, if it is known, and the last attempt to read it; used only by reconcile.
	datacenter      string
	datacenterTried time.Time

	credentials memo[string, credentials] // by service
	decisions   memo[api.AgentAuthorizeParams, api.AgentAuthorize]
}

// target is the default port of a mesh instance. name is its service's name in Consul.
type target struct {
	service                               catalog.Name
	name, port, address, serverName, alpn string
}

type exposed struct {
	listener net.Listener
	port     int
	to       atomic.Pointer[target]
	unused   int // periodic passes since the instance was deregistered
}

// NewRelay returns a Relay for a valid Config with a Connect block.
func NewRelay(cfg Config, importer *Importer, host Host) *Relay {
	local := cfg.Connection
	local.Datacenter = "" // registrations always go to the agent's own, so certificates must come from there too
	r := &Relay{cfg: cfg, host: host, importer: importer, transport: local.Transport(), ports: map[string]*exposed{}}
	r.transport.MaxConnsPerHost = maxRequests
	r.Publish(source.State{})
	return r
}

// Name implements source.Source.
func (*Relay) Name() string { return "consul_connect" }

// Run implements source.Source.
func (r *Relay) Run(ctx context.Context) (err error) {
	defer r.transport.CloseIdleConnections()
	var l net.Listener
	if r.client, err = r.transport.Client(); err == nil {
		l, err = r.host.Listen(ctx)
	}
	if err != nil {
		r.Fail(err)
		return nil
	}
	defer r.running.Wait()
	r.serve(ctx, l, func(nc net.Conn) { r.toConsul(ctx, nc) })
	var due changes.Signal
	var periodic atomic.Bool
	r.running.Go(func() {
		for retry.Sleep(ctx, recheck) {
			periodic.Store(true)
			due.Announce()
		}
	})
	return changes.Follow(func(ctx context.Context) {
		if problems, err := r.reconcile(ctx, periodic.Swap(false)); err == nil {
			r.Publish(source.State{Problems: problems})
		} else if ctx.Err() == nil {
			r.Fail(r.cfg.explain(err, "write access to the bridged services"))
		}
		retry.Sleep(ctx, gap)
	}, due.Next, r.host.Changed, r.importer.answered.Next)(ctx)
}

// serve accepts connections in the background until l is closed or ctx is done.
func (r *Relay) serve(ctx context.Context, l net.Listener, handle func(net.Conn)) {
	var open atomic.Int32
	r.running.Go(func() {
		defer context.AfterFunc(ctx, func() { _ = l.Close() })()
		for {
			nc, err := l.Accept()
			if errors.Is(err, net.ErrClosed) {
				return
			} else if err != nil {
				retry.Sleep(ctx, gap)
				continue
			}
			r.running.Go(func() {
				if open.Add(1) <= maxRelayed {
					handle(nc)
				}
				open.Add(-1)
				_ = nc.Close()
			})
		}
	})
}

// reconcile registers each mesh instance as a sidecar with its own port, so that Consul's callers route and balance as before.
func (r *Relay) reconcile(ctx context.Context, periodic bool) (problems []string, err error) {
	instances, known := r.host.Instances()
	address, _, _ := net.SplitHostPort(r.importer.address())
	if !known || address == "" || !r.importer.State().Known {
		return nil, nil
	}
	call, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	q, prefix := new(api.QueryOptions).WithContext(call), "meshd-connect-"+r.host.Node+":"
	present, err := r.client.Agent().ServicesWithFilterOpts("", q)
	if err != nil {
		return nil, err
	}
	wanted := map[string]bool{}
	register := func(want *api.AgentServiceRegistration) error {
		done := wanted[want.ID] || registered(present[want.ID], want)
		wanted[want.ID] = true
		if done {
			return nil
		}
		return r.client.Agent().ServiceRegisterOpts(want, api.ServiceRegisterOpts{}.WithContext(call))
	}
	behindGateway := r.importer.hasMeshGateway()
	for _, in := range instances {
		if strings.HasPrefix(in.ID, importedPrefix) { // never send Consul's own instances back
			continue
		}
		want, err := r.expose(ctx, prefix+in.Service+":"+in.Node+":"+in.ID, address, in, present)
		if want != nil {
			err = register(want)
		}
		if want != nil && behindGateway {
			err = cmp.Or(err, register(placeholder(prefix+in.Service, want.Proxy.DestinationServiceName)))
		}
		if err != nil {
			problems = append(problems, fmt.Sprintf("cannot register %s with Consul: %v", in.Key(), stableError(err)))
		}
	}
	for id := range present {
		if strings.HasPrefix(id, prefix) && !wanted[id] {
			err = cmp.Or(err, r.client.Agent().ServiceDeregisterOpts(id, q))
		}
	}
	for id, e := range r.ports {
		if wanted[id] {
			e.unused = 0
		} else if periodic {
			if e.unused++; e.unused > 2 { // Consul's callers have had time to notice
				_ = e.listener.Close()
				delete(r.ports, id)
			}
		}
	}
	return problems, err
}

func registered(got *api.AgentService, want *api.AgentServiceRegistration) bool {
	return got != nil && got.Service == want.Name && got.Address == want.Address && got.Port == want.Port &&
		got.Weights == *want.Weights && slices.Equal(got.Tags, want.Tags) && maps.Equal(got.Meta, want.Meta)
}

var consulMetaKey = regexp.MustCompile(`^[A-Za-z0-9_-]+$`)

// expose opens an instance's port and returns its registration, or nil if it isn't for Consul. present are the Consul agent's services.
func (r *Relay) expose(ctx context.Context, id, address string, in catalog.Instance, present map[string]*api.AgentService) (*api.AgentServiceRegistration, error) {
	at := slices.IndexFunc(in.Ports, func(p catalog.InstancePort) bool { return p.Default && p.Protocol != catalog.ProtocolUDP })
	if at < 0 {
		return nil, nil
	}
	name, err := r.importer.consulName(in.Ref(), in.Meta[consul.MetaName])
	if err != nil || !r.cfg.Import.wants(name) {
		return nil, err
	}
	if err := r.mayRegister(ctx, name); err != nil {
		return nil, err
	}
	to := &target{
		service: in.Ref(), name: name, port: in.Ports[at].Name,
		address: in.MeshAddress, serverName: in.Ports[at].ServerName, alpn: "mesh-tcp",
	}
	if protocol := in.Ports[at].Protocol; protocol == catalog.ProtocolHTTP {
		to.alpn = "http/1.1"
	} else if protocol.HTTP() {
		to.alpn = "h2"
	}
	e := r.ports[id]
	if e == nil {
		if e, err = r.listen(ctx, address, present[id], present); err != nil {
			return nil, err
		}
		e.to.Store(to)
		r.ports[id] = e
		r.serve(ctx, e.listener, func(nc net.Conn) { r.toMesh(ctx, nc, *e.to.Load()) })
	}
	e.to.Store(to)
	meta := map[string]string{}
	for key, value := range in.Meta {
		if consulMetaKey.MatchString(key) && !strings.HasPrefix(key, "consul-") {
			meta[key] = value
		}
	}
	meta[consul.MetaSource] = consul.Source
	return &api.AgentServiceRegistration{
		Kind: api.ServiceKindConnectProxy, ID: id, Name: name + sidecarSuffix, Address: address, Port: e.port, Tags: in.Tags, Meta: meta,
		Weights: &api.AgentWeights{Passing: max(1, in.Weight), Warning: 1}, Proxy: &api.AgentServiceConnectProxyConfig{DestinationServiceName: name},
		Check: &api.AgentServiceCheck{
			TCP: e.listener.Addr().String(), Interval: "2s", Status: api.HealthPassing, DeregisterCriticalServiceAfter: exportReap.String(),
		},
	}, nil
}

// listen opens a free port, preferring the one from before a restart. It skips the ports of other registrations, to which
// Consul's callers would send calls for another service.
func (r *Relay) listen(ctx context.Context, address string, earlier *api.AgentService, present map[string]*api.AgentService) (_ *exposed, err error) {
	const count = maxPort - minPort + 1
	taken := map[int]bool{}
	for _, s := range present {
		if s != nil && s != earlier {
			taken[s.Port] = true
		}
	}
	for try := range count + 1 {
		e := &exposed{}
		if try == 0 && earlier != nil {
			e.port = earlier.Port
		} else {
			e.port, r.lastPort = minPort+r.lastPort, (r.lastPort+1)%count
		}
		if taken[e.port] {
			continue
		}
		if e.listener, err = new(net.ListenConfig).Listen(ctx, "tcp", net.JoinHostPort(address, strconv.Itoa(e.port))); err == nil {
			return e, nil
		}
	}
	return nil, fmt.Errorf("no free port from %d to %d: %w", minPort, maxPort, cmp.Or(errors.Unwrap(err), errors.New("all are registered")))
}

// readDecision asks Consul's intentions about a connection. The SDK's method for this takes no context.
func (r *Relay) readDecision(ctx context.Context, call api.AgentAuthorizeParams) (decision api.AgentAuthorize, err error) {
	body, err := json.Marshal(call)
	if err != nil {
		return decision, err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://consul/v1/agent/connect/authorize", bytes.NewReader(body))
	if err != nil {
		return decision, err
	}
	resp, err := r.transport.RoundTrip(req)
	if err != nil {
		return decision, err
	}
	defer resp.Body.Close() //nolint:errcheck // only read
	if resp.StatusCode != http.StatusOK {
		return decision, errors.New(resp.Status)
	}
	err = json.NewDecoder(resp.Body).Decode(&decision)
	return decision, err
}
