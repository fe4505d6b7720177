package consul

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/proxy"
)

const (
	// exportTTL is how long Consul considers a silent bridge healthy. An agent restart takes less time, and affects no connections.
	exportTTL     = 20 * time.Second
	exportRefresh = 5 * time.Second
	// exportGrace is how long a new agent waits for its proxy before it marks a port critical.
	exportGrace = 3 * time.Second
	// exportReap is how long Consul waits before it deregisters a bridge that was removed.
	exportReap = time.Hour
	// metaBridge is the metadata key for the node that owns an entry. Entries of other nodes are never touched.
	metaBridge = "mesh-node"
)

// Proxy provides the proxy state that an Exporter depends on.
type Proxy interface {
	// Behind returns the clusters that the proxy uses for an upstream, or why it doesn't accept calls for it.
	Behind(source catalog.Name, u catalog.Upstream) ([]proxy.Cluster, error)
	// Changed returns a channel that is closed when the result of Behind may have changed.
	Changed() <-chan struct{}
}

// Exporter is the source of the exported ports, and registers them with a Consul agent. Entries
// written directly to Consul's catalog would stay healthy if this host went down.
type Exporter struct {
	source.Latest
	cfg   Config
	node  string
	proxy Proxy
	state source.State
}

// NewExporter returns an Exporter for a valid Config. If no services are configured, it removes earlier exports.
func NewExporter(cfg Config, node string, p Proxy) *Exporter {
	e := &Exporter{cfg: cfg, node: node, proxy: p}
	if len(cfg.Export.Services) > 0 {
		e.state.Services = []source.Service{{Definition: cfg.Export.definition(), Origin: "the Consul export", Guest: true}}
	}
	e.Publish(e.state)
	return e
}

// Name implements source.Source.
func (*Exporter) Name() string { return "consul_export" }

type verdict struct{ status, output string }

// Run implements source.Source.
func (e *Exporter) Run(ctx context.Context) error {
	transport := e.cfg.Transport()
	defer transport.CloseIdleConnections()
	client, err := transport.Client()
	if err != nil {
		e.Fail(err)
		return nil
	}
	ctx, done := context.WithCancel(ctx)
	defer done()
	var due changes.Signal
	started, timer := time.Now(), time.AfterFunc(exportGrace, due.Announce)
	defer timer.Stop()
	var told []verdict
	var at time.Time
	return changes.Follow(func(ctx context.Context) {
		now, serving := e.verdicts()
		if !serving && at.IsZero() && time.Since(started) < exportGrace || slices.Equal(now, told) && time.Since(at) < exportRefresh {
			return
		}
		told, at = now, time.Now()
		timer.Reset(exportRefresh)
		switch err := e.reconcile(ctx, client.Agent(), now); {
		case ctx.Err() != nil:
		case err == nil && len(now) == 0:
			done()
		case err == nil:
			e.Publish(e.state)
		case len(now) > 0:
			e.Fail(e.cfg.explain(err, "write access to the exported services"))
		}
	}, due.Next, e.proxy.Changed)(ctx)
}

// verdicts returns the health of each exported port. It ignores instances imported from Consul, which Consul's callers reach directly.
func (e *Exporter) verdicts() (all []verdict, serving bool) {
	d, serving := e.cfg.Export.definition().WithDefaults(), true
	for _, u := range d.Upstreams {
		v := verdict{api.HealthCritical, "no healthy instances in the mesh"}
		clusters, err := e.proxy.Behind(d.Ref(), u)
		if err != nil {
			v.output, serving = err.Error(), false
		}
		for _, c := range clusters {
			if slices.ContainsFunc(c.Endpoints, func(e proxy.Endpoint) bool { return !strings.HasPrefix(e.Instance, importedPrefix) }) {
				v = verdict{api.HealthPassing, "at least one instance in the mesh is healthy"}
				break
			}
			v.output = cmp.Or(c.Denied, v.output)
		}
		all = append(all, v)
	}
	return all, serving
}

// reconcile syncs the exports to Consul. It continues past a service that fails, such as one that the token may not write.
func (e *Exporter) reconcile(ctx context.Context, agent *api.Agent, verdicts []verdict) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	q := new(api.QueryOptions).WithContext(ctx)
	present, failed := agent.ServicesWithFilterOpts("", q)
	if failed != nil {
		return failed
	}
	for i, s := range e.cfg.Export.Services {
		want, v := e.registration(s, verdicts[i]), verdicts[i]
		err := errors.New("not registered")
		if got := present[want.ID]; got != nil && got.Service == want.Name && got.Address == want.Address && got.Port == want.Port && slices.Equal(got.Tags, want.Tags) {
			err = agent.UpdateTTLOpts(want.Check.CheckID, v.output, v.status, q)
		}
		if err != nil {
			err = cmp.Or(agent.ServiceRegisterOpts(want, api.ServiceRegisterOpts{}.WithContext(ctx)), agent.UpdateTTLOpts(want.Check.CheckID, v.output, v.status, q))
		}
		if delete(present, want.ID); err != nil && failed == nil {
			failed = fmt.Errorf("register %s: %w", want.Name, err)
		}
	}
	for id, s := range present {
		if s != nil && s.Meta[consul.MetaSource] == consul.Source && s.Meta[metaBridge] == e.node {
			failed = cmp.Or(failed, agent.ServiceDeregisterOpts(id, q))
		}
	}
	return failed
}

func (e *Exporter) registration(s Exported, v verdict) *api.AgentServiceRegistration {
	service, _ := catalog.ParseName(s.Service)
	id := fmt.Sprintf("meshd-%s-%d", e.node, s.LocalPort)
	return &api.AgentServiceRegistration{
		ID: id, Name: cmp.Or(s.Name, service.Name), Address: e.cfg.Export.Address, Port: int(s.LocalPort), Tags: s.Tags,
		Meta: map[string]string{consul.MetaSource: consul.Source, metaBridge: e.node},
		Check: &api.AgentServiceCheck{
			CheckID: "service:" + id, Name: service.Short() + " in the mesh", Status: v.status, TTL: exportTTL.String(), DeregisterCriticalServiceAfter: exportReap.String(),
		},
	}
}
