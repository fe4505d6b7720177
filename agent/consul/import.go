package consul

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/rejection"
	"github.com/meshd/meshd/internal/retry"
)

const (
	// importedPrefix is the ID prefix of instances imported from Consul.
	importedPrefix = "consul:"
	// maxImported is below the number of instances that a node may register.
	maxImported = 2000
	// maxBlocking is the number of blocking queries kept open, each on its own connection. Any further
	// services are polled every pollInterval.
	maxBlocking  = consul.MaxConnections - 22
	pollInterval = 2 * time.Second
	// queryWait limits how long a silently dropped connection goes unnoticed.
	queryWait   = time.Minute
	callTimeout = 10 * time.Second
	// gap is the minimum time between two responses to a query, and between two published states.
	gap = 100 * time.Millisecond
)

// Importer is the source of the instances imported from Consul.
type Importer struct {
	source.Latest
	cfg      Config
	address  func() string
	blocking chan struct{}
	answered changes.Signal

	mu        sync.Mutex
	services  map[string]*followed                   // by Consul name; nil until Consul has listed them
	protocols map[string]map[string]catalog.Protocol // by the kind and name of the config entry
	failures  map[*api.QueryOptions]error            // by query
	// Consul's names by mesh name, from its catalog and its intentions; nil until read.
	listed, intended map[string][]string
	// The services that may call from this datacenter, and those that have called from others, by mesh name.
	callers, remoteCallers map[string]caller
}

type followed struct {
	stop    context.CancelFunc
	known   bool
	entries []*api.ServiceEntry
	// connect stays set once a sidecar was seen, because sidecars are deregistered before their applications.
	connect, sidecarsKnown bool
	sidecars               []*api.ServiceEntry
}

// NewImporter returns an Importer for a valid Config. address returns the address of the host's mesh port.
func NewImporter(cfg Config, address func() string) *Importer {
	return &Importer{
		cfg: cfg, address: address, blocking: make(chan struct{}, maxBlocking),
		protocols: map[string]map[string]catalog.Protocol{}, failures: map[*api.QueryOptions]error{},
		callers: map[string]caller{}, remoteCallers: map[string]caller{},
	}
}

// Name implements source.Source.
func (*Importer) Name() string { return "consul" }

// Run implements source.Source.
func (i *Importer) Run(ctx context.Context) error {
	transport := i.cfg.Transport()
	defer transport.CloseIdleConnections()
	client, err := transport.Client()
	if err != nil {
		i.Fail(err)
		return nil
	}
	var queries sync.WaitGroup
	defer queries.Wait()
	for _, kind := range []string{api.ServiceDefaults, api.ProxyDefaults} {
		queries.Go(func() {
			follow(ctx, i, func(q *api.QueryOptions) (entries []map[string]any, meta *api.QueryMeta, err error) {
				meta, err = client.Raw().Query("/v1/config/"+kind, &entries, q)
				return entries, meta, err
			}, func(entries []map[string]any) { i.protocols[kind] = protocolsOf(entries) })
		})
	}
	start := func(name string) *followed {
		ctx, stop := context.WithCancel(ctx)
		f := &followed{stop: stop}
		queries.Go(func() {
			follow(ctx, i, func(q *api.QueryOptions) ([]*api.ServiceEntry, *api.QueryMeta, error) {
				q.Filter = i.cfg.Import.Filter
				return client.Health().Service(name, "", false, q)
			}, func(entries []*api.ServiceEntry) { f.entries, f.known = entries, true })
		})
		if f.sidecarsKnown = i.cfg.Connect == nil; !f.sidecarsKnown {
			queries.Go(func() {
				follow(ctx, i, func(q *api.QueryOptions) ([]*api.ServiceEntry, *api.QueryMeta, error) {
					q.Filter = i.cfg.Import.Filter
					return client.Health().Connect(name, "", false, q)
				}, func(all []*api.ServiceEntry) {
					f.sidecars, f.sidecarsKnown, f.connect = all, true, f.connect || slices.ContainsFunc(all, foreign)
				})
			})
		}
		return f
	}
	if i.cfg.Connect != nil {
		queries.Go(func() {
			follow(ctx, i, func(q *api.QueryOptions) ([]*api.Intention, *api.QueryMeta, error) { return readIntentions(client, q) },
				func(all []*api.Intention) { i.intended = byLabel(namesIn(all)) })
		})
	}
	queries.Go(func() {
		follow(ctx, i, client.Catalog().Services, func(names map[string][]string) { i.list(names, start) })
	})
	return changes.Follow(func(ctx context.Context) {
		for i.address() == "" && retry.Sleep(ctx, gap) { // the host has not joined yet
		}
		i.publish()
		retry.Sleep(ctx, gap)
	}, i.answered.Next)(ctx)
}

func protocolsOf(entries []map[string]any) map[string]catalog.Protocol {
	all := map[string]catalog.Protocol{}
	for _, entry := range entries {
		o := consul.NewObject(entry)
		all[o.Text("Name")] = cmp.Or(consul.ReadProtocol(o), consul.ReadProtocol(o.Object("Config")))
	}
	return all
}

// list starts watching new services and stops watching those that are gone.
func (i *Importer) list(names map[string][]string, start func(name string) *followed) {
	before := i.services
	i.listed = byLabel(slices.Collect(maps.Keys(names)))
	i.services = map[string]*followed{}
	for name := range names {
		if f := before[name]; f != nil {
			i.services[name] = f
		} else if i.cfg.Import.wants(name) {
			i.services[name] = start(name)
		}
	}
	for name, f := range before {
		if i.services[name] == nil {
			f.stop()
		}
	}
}

// follow repeats a blocking query until ctx is done, and calls keep with the lock held for each new response. It
// reads from Consul's leader, because a server that was just wiped would report an empty catalog.
func follow[T any](ctx context.Context, i *Importer, ask func(*api.QueryOptions) (T, *api.QueryMeta, error), keep func(T)) {
	q, blocks, backoff := &api.QueryOptions{WaitTime: queryWait}, false, retry.Backoff{Min: 2 * gap, Max: 4 * time.Second}
	var index uint64
	for ctx.Err() == nil {
		if !blocks {
			select {
			case i.blocking <- struct{}{}:
				blocks = true
			default:
			}
		}
		timeout, rest := callTimeout, pollInterval
		if blocks {
			q.WaitIndex, rest = index, gap
		}
		if q.WaitIndex > 0 {
			timeout += queryWait
		}
		call, cancel := context.WithTimeout(ctx, timeout)
		answer, meta, err := ask(q.WithContext(call))
		cancel()
		i.mu.Lock()
		if delete(i.failures, q); err == nil {
			keep(answer) // even if the index is unchanged, because the token's permissions may have changed
			index = max(1, meta.LastIndex)
			backoff.Reset()
		} else if ctx.Err() == nil {
			index = 0 // a restored Consul has lower indexes
			i.failures[q], rest = i.cfg.explain(err, "read access to the imported services and their nodes"), backoff.Next()
		}
		i.mu.Unlock()
		i.answered.Announce()
		retry.Sleep(ctx, rest)
	}
	if blocks {
		<-i.blocking
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	delete(i.failures, q)
	i.answered.Announce()
}

// explain returns a stable error for a failed call, which is marked if Consul rejected the bridge's credentials. needs
// lists the permissions that the call requires.
func (c Config) explain(err error, needs string) error {
	held := rejection.Client{
		Verifier: "Consul", Block: "catalog.consul", TokenFile: c.TokenFile, CertificateFile: c.CertificateFile, Needs: needs,
	}
	status, _ := errors.AsType[api.StatusError](err)

	return held.Classify(stableError(err), status.Code)
}

// stableError strips the parts of an error that vary between calls, so that each cause is logged once.
func stableError(err error) error {
	if op, ok := errors.AsType[*net.OpError](err); ok && rejection.CertificateAlert(err) == nil {
		return fmt.Errorf("%v: %w", op.Addr, op.Err)
	}
	if call, ok := errors.AsType[*url.Error](err); ok {
		return call.Err
	}
	return err
}

// compareFailures ranks rejections highest. It orders the rest consistently, so that the reported one is stable.
func compareFailures(a, b error) int {
	switch first, second := rejection.In(a) != nil, rejection.In(b) != nil; {
	case first == second:
		return cmp.Compare(a.Error(), b.Error())
	case first:
		return 1
	default:
		return -1
	}
}

func (i *Importer) publish() {
	i.mu.Lock()
	defer i.mu.Unlock()
	var state source.State
	var failure error
	if len(i.failures) > 0 {
		failure = slices.MaxFunc(slices.Collect(maps.Values(i.failures)), compareFailures)
		state.SetError(failure)
	}
	whole := i.services != nil && len(i.protocols) == 2 && (i.cfg.Connect == nil || i.intended != nil)
	names := map[string]string{} // by label
	for _, name := range slices.Sorted(maps.Keys(i.services)) {
		f, label := i.services[name], consul.Label(name)
		whole = whole && f.known && f.sidecarsKnown
		if i.services[label] != nil {
			names[label] = label
		}
		if names[label] = cmp.Or(names[label], name); names[label] == name {
			if f.connect {
				i.addSidecars(&state, name, f)
			} else if f.sidecarsKnown {
				i.add(&state, name, f.entries)
			}
			if i.cfg.Connect != nil && (slices.ContainsFunc(f.entries, foreign) || slices.ContainsFunc(f.sidecars, foreign)) {
				i.callers[label] = caller{name, time.Now()}
			}
		} else if !strings.EqualFold(names[label], name) { // Consul treats names that differ only in case as one service
			state.Problems = append(state.Problems, fmt.Sprintf("Consul service %q: %q also maps to the mesh name %s: exclude one of them", name, names[label], label))
		}
	}
	i.addCallers(&state)
	if n := len(state.Services); n > maxImported {
		state.Services = state.Services[:maxImported]
		state.Problems = append(state.Problems, fmt.Sprintf("Consul has %d instances, but one host can import at most %d: split them across hosts with import.services", n, maxImported))
	}
	// An incomplete first state would remove instances that the previous process had.
	if whole || i.State().Known {
		i.Publish(state)
	} else if failure != nil {
		i.Fail(failure)
	}
}

func (i *Importer) protocol(name string) catalog.Protocol {
	return cmp.Or(i.cfg.Import.Protocols[name], i.protocols[api.ServiceDefaults][name], i.protocols[api.ProxyDefaults][api.ProxyConfigGlobal], catalog.ProtocolTCP)
}

func (i *Importer) add(state *source.State, name string, entries []*api.ServiceEntry) {
	protocol := i.protocol(name)
	own, _, _ := net.SplitHostPort(i.address())
	scale := weightScale(entries)
	for _, e := range entries {
		if e == nil || e.Node == nil || e.Service == nil || e.Service.Kind != api.ServiceKindTypical ||
			e.Service.Port == 0 && len(e.Service.Ports) == 0 || e.Service.Meta[consul.MetaSource] == consul.Source {
			continue
		}
		s := translate(e, consul.Name(i.cfg.Import.Namespace, name))
		s.Definition.Weight = max(1, int(math.Round(float64(e.Service.Weights.Passing)*scale)))
		if i.cfg.Connect != nil {
			listApplication(&s, e)
		}
		consul.SetProtocol(&s.Definition, protocol)
		for _, p := range s.Definition.WithDefaults().Ports {
			if p.Default {
				s.Definition.Checks = []catalog.Check{i.cfg.Import.reachable(net.JoinHostPort(s.Definition.External, fmt.Sprint(p.Port)))}
			}
		}
		err := s.Definition.Validate()
		if isLoopback(s.Definition.External) && !isLoopback(own) {
			err = errors.New("its loopback address would point to the bridge host: register it with an address that other hosts can reach")
		}
		if err != nil {
			state.Problems = append(state.Problems, s.Origin+": "+strings.ReplaceAll(err.Error(), "\n", "; "))
			continue
		}
		state.Services = append(state.Services, s)
	}
}

// weightScale returns the factor that scales Consul's weights into the mesh's range while preserving their ratios.
func weightScale(entries []*api.ServiceEntry) float64 {
	highest := catalog.MaxWeight
	for _, e := range entries {
		if e != nil && e.Service != nil {
			highest = max(highest, e.Service.Weights.Passing)
		}
	}
	return catalog.MaxWeight / float64(highest)
}

func isLoopback(host string) bool {
	ip, _ := netip.ParseAddr(host)
	return ip.IsLoopback() || strings.HasSuffix("."+strings.ToLower(host), ".localhost")
}

// translate converts a Consul instance. An unhealthy instance is kept as critical, because removing it would close its connections.
func translate(e *api.ServiceEntry, name catalog.Name) source.Service {
	d := catalog.Definition{
		Namespace: name.Namespace, Name: name.Name, ID: consul.InstanceID(importedPrefix + e.Node.Node + ":" + e.Service.ID),
		External: strings.TrimSuffix(cmp.Or(e.Service.Address, e.Node.Address, "?"), "."), Port: port(e.Service.Port),
		Meta: e.Service.Meta,
	}
	for _, p := range e.Service.Ports {
		d.Port, d.Ports = 0, append(d.Ports, catalog.DefinitionPort{Name: consul.Label(p.Name), Port: port(p.Port), Default: p.Default})
	}
	d.Tags = consul.FitTags(e.Service.Tags)
	s := source.Service{Definition: d, Origin: fmt.Sprintf("Consul instance %q on %q", e.Service.ID, e.Node.Node)}
	verdict := catalog.CheckState{Name: "consul", Health: catalog.HealthPassing}
	for _, c := range e.Checks {
		// Report only the check's name, because its output changes with each run.
		if c == nil || c.Status == api.HealthPassing || verdict.Health == catalog.HealthCritical {
			continue
		}
		if verdict.Health, verdict.Output = catalog.HealthCritical, fmt.Sprintf("%.100q is %.20s", c.Name, c.Status); c.Status == api.HealthWarning {
			verdict.Health = catalog.HealthWarning
		}
	}
	s.Checks = []catalog.CheckState{verdict}
	return s
}

// port converts n to a port. If n is out of range, it returns 0, which is rejected later.
func port(n int) uint16 {
	if n < 0 || n > 65535 {
		return 0
	}
	return uint16(n)
}
