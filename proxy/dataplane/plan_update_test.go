package dataplane_test

import (
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net/netip"
	"reflect"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/delta"
	"github.com/meshd/meshd/tests/testutil/check"
)

// planPipeline takes plans through the incremental steps of an agent and its proxy.
type planPipeline struct {
	sent, received delta.Plan
	plane          *dataplane.Plane
	keys           []*ca.Leaf
	slowUpdates    int
}

// newUnstartedPlane returns a plane that runs no sweeps, so that only the test changes its snapshot.
func newUnstartedPlane() *dataplane.Plane {
	return dataplane.New(dataplane.Config{Log: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry()})
}

func (p *planPipeline) send(tb testing.TB, config proxy.Config) delta.Change {
	tb.Helper()

	next := check.Must(p.sent.Encode(config))
	put, drop := p.sent.Parts.Diff(next.Parts)
	put, groups := delta.Pack(put)
	p.sent = next

	received, change, err := p.received.Decode(p.received.Parts.With(append(put, delta.Unpack(groups)...), drop))
	check.NoError(tb, err)

	p.received = received
	p.apply(tb, change)

	return change
}

func (p *planPipeline) apply(tb testing.TB, change delta.Change) {
	tb.Helper()

	updater := dataplane.Updater{Plane: p.plane, BeforeSlowWork: func() { p.slowUpdates++ }}
	check.Must(updater.Apply(tb.Context(), p.received.Config, change, p.keys, nil))
}

// callersPlan returns a plan in which each caller has a listener and a cluster for each destination.
func callersPlan(bundle ca.Bundle, callers, destinations, instances int) proxy.Config {
	config := proxy.Config{Position: catalog.Position{Generation: "g1"}, TrustDomain: trustDomain, Bundle: bundle}

	for d := range destinations {
		to := service("t" + strconv.Itoa(d))
		endpoints := numberedEndpoints(to.Name, instances)

		for c := range callers {
			from := service("c" + strconv.Itoa(c))
			name := proxy.ClusterName(flow.Service(from), flow.Service(to), "main")

			config.Clusters = append(config.Clusters, proxy.Cluster{
				Name: name, Service: to, Port: "main", Protocol: catalog.ProtocolHTTP, Endpoints: endpoints,
				Traffic: traffic.Plan{Source: flow.Service(from)},
			})
			config.Listeners = append(config.Listeners, proxy.Listener{
				Name: name, Kind: proxy.ListenUpstream, Address: fmt.Sprint("127.0.0.1:", 9000+len(config.Listeners)), Source: from, Cluster: name,
			})
		}
	}

	for c := range callers {
		name := "c" + strconv.Itoa(c)
		config.Policies = append(config.Policies, proxy.Policy{Service: flow.Service(service(name))})
		config.Inbounds = append(config.Inbounds, inboundOf(name, "main", 1+c))
	}

	return config
}

func inboundOf(name, port string, local int) proxy.Inbound {
	return proxy.Inbound{
		ServerName: proxy.ServerName(port, "a", name, "default"), Service: service(name), Instance: "a", Port: port,
		Local: "127.0.0.1:" + strconv.Itoa(local),
	}
}

func numberedEndpoints(name string, n int) (endpoints []proxy.Endpoint) {
	for i := range n {
		id := "i" + strconv.Itoa(n-i)
		endpoints = append(endpoints, proxy.Endpoint{
			Instance: id, Node: "vm-b", Address: "127.0.0.1:1", ServerName: proxy.ServerName("main", id, name, "default"),
		})
	}

	return endpoints
}

func withEndpoints(config proxy.Config, name string, endpoints []proxy.Endpoint) proxy.Config {
	config.Position.Revision++
	config.Clusters = slices.Clone(config.Clusters)

	for i := range config.Clusters {
		if config.Clusters[i].Service.Name == name {
			config.Clusters[i].Endpoints = endpoints
		}
	}

	return config
}

func pickOne[T any](r *rand.Rand, values ...T) T { return values[r.IntN(len(values))] }

func randomEndpoints(r *rand.Rand, name string) []proxy.Endpoint {
	endpoints := numberedEndpoints(name, r.IntN(4))
	for i := range endpoints {
		endpoints[i].Tier = pickOne(r, 0, 0, 0, 0, 0, 0, 1, 1, 1, -1)
		endpoints[i].Zone = pickOne(r, "", "", `"}],"endpoints":[\`)
		endpoints[i].Protocol = pickOne(r, "", "", "", catalog.ProtocolHTTP2)
	}

	return endpoints
}

// mutateInbounds makes a random change to the ports and policies of the local services.
func mutateInbounds(r *rand.Rand, config *proxy.Config) {
	name := pickOne(r, "c0", "c1")
	fresh := inboundOf(name, pickOne(r, "main", "admin"), 1+r.IntN(3))
	config.Inbounds = slices.DeleteFunc(slices.Clone(config.Inbounds), func(in proxy.Inbound) bool { return in.ServerName == fresh.ServerName })

	fresh.Protocol = pickOne(r, "", catalog.ProtocolHTTP, catalog.ProtocolHTTP2)
	fresh.ConsulName = pickOne(r, "", name+".consul", "shared.consul")
	fresh.Staged, fresh.Egress = r.IntN(3) == 0, r.IntN(8) == 0

	if r.IntN(3) > 0 {
		config.Inbounds = append(config.Inbounds, fresh)
	}

	pickOne(r,
		func() {},
		func() { config.SwappedPorts = pickOne(r, nil, []string{fresh.Local}) },
		func() {
			config.Egress = pickOne(r, nil, []catalog.Egress{{Name: "192.0.2.1", Service: name, Ports: []uint16{80}}})
		},
		func() {
			second := proxy.Policy{Service: flow.Service(service("c1"))}
			config.Policies = pickOne(r, config.Policies[:1], []proxy.Policy{config.Policies[0], second})
		},
	)()
}

// mutateDirectory replaces or removes a listener whose callers choose their destinations.
func mutateDirectory(r *rand.Rand, config *proxy.Config) {
	captured := proxy.Listener{Name: "captured", Kind: proxy.ListenCaptured, Address: "127.0.0.1:8000", Source: service(pickOne(r, "c0", "c0", "c1"))}

	for i, cluster := range config.Clusters {
		if r.IntN(3) > 0 {
			captured.Destinations = append(captured.Destinations, proxy.Destination{
				Cluster: cluster.Name, Addresses: []netip.Addr{netip.AddrFrom4([4]byte{192, 0, 2, byte(i)})}, Ports: []uint16{80},
				Group: pickOne(r, "", "", "", "vip"),
			})
		}
	}

	config.Listeners = slices.DeleteFunc(config.Listeners, func(l proxy.Listener) bool { return l.Name == captured.Name })
	if r.IntN(5) > 0 || len(config.Listeners) == 0 {
		config.Listeners = append(config.Listeners, captured)
	}
}

func gatewayTo(cluster string) []proxy.Gateway {
	g := proxy.Gateway{Source: service("c1"), Clusters: []string{cluster}}
	g.Spec = gateway.Gateway{
		Name: "edge", Listeners: []gateway.Listener{{Name: "http", Port: 80, Protocol: gateway.HTTP}},
		Sites: []gateway.Site{{Name: "shop", Hosts: []string{"shop.example.com"}, Service: "t0"}},
	}

	return []proxy.Gateway{g}
}

// mutatePlan returns a copy of config with a random change, which may be invalid.
func mutatePlan(r *rand.Rand, config, initial proxy.Config) proxy.Config {
	if r.IntN(3) == 0 {
		name := pickOne(r, initial.Clusters...).Service.Name
		return withEndpoints(config, name, randomEndpoints(r, name))
	}

	config.Position.Revision++
	config.Clusters = slices.Clone(config.Clusters)
	config.Listeners = slices.Clone(config.Listeners)
	config.Policies = slices.Clone(config.Policies)

	cluster, listener := &config.Clusters[r.IntN(len(config.Clusters))], &config.Listeners[r.IntN(len(config.Listeners))]
	policy, other := &config.Policies[r.IntN(len(config.Policies))], pickOne(r, initial.Clusters...)
	rules := []intentions.Intention{{Source: "web", Destination: policy.Service.Name, Action: pickOne(r, intentions.Allow, intentions.Deny, "bad")}}

	pickOne(r,
		func() {},
		func() { config.Position.Generation += "x" },
		func() { config.Zone = pickOne(r, "", "a") },
		func() { config.Bundle = pickOne(r, initial.Bundle, initial.Bundle.Revoke(ca.Hash{1}), ca.Bundle{}) },
		func() { config.Leaving = pickOne(r, ca.Hash{}, ca.Hash{3}) },
		func() { config.Limits.Fields = pickOne(r, 0, 200) },
		func() { config.StaleCallers = pickOne(r, nil, []ca.Hash{{2}}) },
		func() {
			config.Inbounds = pickOne(r, nil, initial.Inbounds, initial.Inbounds, slices.Repeat(initial.Inbounds, 2))
		},
		func() {
			config.Exports = pickOne(r, nil, []proxy.Export{{Service: policy.Service, Endpoints: cluster.Endpoints}})
		},
		func() { config.Clusters = config.Clusters[:max(len(config.Clusters)-1, 1)] },
		func() { config.Clusters = append(config.Clusters, other) },
		func() { config.Listeners = config.Listeners[:max(len(config.Listeners)-1, 1)] },
		func() { config.Listeners = append(config.Listeners, pickOne(r, initial.Listeners...)) },
		func() { mutateInbounds(r, &config) },
		func() { mutateInbounds(r, &config) },
		func() { mutateInbounds(r, &config) },
		func() { mutateDirectory(r, &config) },
		func() { mutateDirectory(r, &config) },
		func() { config.Gateways = pickOne(r, nil, gatewayTo(other.Name), gatewayTo(cluster.Name)) },
		func() { listener.Name = pickOne(r, "x", "y", other.Name) },
		func() {
			second := &config.Listeners[r.IntN(len(config.Listeners))]
			listener.Address, second.Address = second.Address, listener.Address
		},
		func() { cluster.Service = other.Service },
		func() {
			if listener.Kind == proxy.ListenUpstream {
				listener.Kind = proxy.ListenGuarded
			}
		},
		func() {
			for i := range config.Listeners {
				if config.Listeners[i].Kind == proxy.ListenGuarded {
					config.Listeners[i].Kind = proxy.ListenUpstream
				}
			}
		},
		func() { listener.Source = pickOne(r, initial.Listeners...).Source },
		func() { listener.Cluster = other.Name },
		func() { listener.Address = pickOne(r, initial.Listeners...).Address },
		func() { cluster.Denied = pickOne(r, "", "", "no intention") },
		func() { cluster.Callers = r.IntN(9) - 1 },
		func() { cluster.LastResort = numberedEndpoints(cluster.Service.Name, r.IntN(3)) },
		func() { cluster.Protocol = pickOne(r, "", catalog.ProtocolTCP, catalog.ProtocolHTTP) },
		func() { cluster.RoleHolders = pickOne(r, nil, map[string][]string{"endpoints": {"vm-b/i1"}}) },
		func() {
			cluster.Failover = []string{other.Name}
			cluster.Traffic.Settings.PeerFailover = &traffic.PeerFailover{Peers: []string{"west"}}
		},
		func() {
			cluster.Traffic.Settings.Failover = []traffic.Backend{{Service: other.Service.Name}}
			cluster.Traffic.Others = []traffic.Other{{Service: flow.Service(other.Service), Port: "main", Default: true}}
		},
		func() { policy.Intentions = rules },
		func() { policy.Observed = pickOne(r, nil, rules) },
		func() { policy.Traffic = pickOne(r, nil, map[string]traffic.Callee{"main": {Follow: true}}) },
		func() {
			limit := traffic.ScopedLimit{RateLimit: traffic.RateLimit{Total: hourly(1)}}
			policy.Traffic = map[string]traffic.Callee{"main": {RateLimits: []traffic.ScopedLimit{limit}}}
		},
		func() {
			server := pickOne(r, traffic.Remote{Service: "default/t0", Port: "main"}, traffic.Remote{Address: "127.0.0.1:2"})
			policy.Admission.ExtAuthz = pickOne(r, nil, &traffic.ExtAuthz{Remote: server}, &traffic.ExtAuthz{Remote: server})
		},
	)()

	return config
}

// Snapshots contain deadlines, so both planes must see the same time.
func TestIncrementalPlansEqualFullRebuilds(t *testing.T) {
	synctest.Test(t, compareIncrementalPlans)
}

func compareIncrementalPlans(t *testing.T) {
	authority := newAuthority(t, trustDomain)
	initial := callersPlan(authority.bundle(t), 2, 3, 2)
	scopes := map[delta.Scope]int{}

	for seed := range check.Size(check.Quick(2, 12), 100) {
		var incremental, rebuilt dataplane.SnapshotPrinter

		r := rand.New(rand.NewPCG(uint64(seed), 0))
		config, pipeline, reference := initial, planPipeline{plane: newUnstartedPlane()}, newUnstartedPlane()

		for step := range 100 {
			at := fmt.Sprintf("seed %d, step %d", seed, step)

			next := mutatePlan(r, config, initial)
			if r.IntN(4) == 0 {
				next = mutatePlan(r, next, initial)
			}

			if invalid := next.Validate(); invalid != nil {
				pipeline.checkRejects(t, at, next, invalid)
				continue
			}

			config = next
			scopes[pipeline.send(t, config).Scope]++
			assembled := pipeline.checkForms(t, at, config)
			check.Must(reference.Apply(t.Context(), assembled, pipeline.keys, nil))

			if r.IntN(10) == 0 {
				id := service(pickOne(r, "c0", "c1"))
				pipeline.keys = slices.DeleteFunc(slices.Clone(pipeline.keys), func(leaf *ca.Leaf) bool { return leaf.ID() == id })

				if r.IntN(4) > 0 {
					pipeline.keys = append(pipeline.keys, authority.leaf(t, id, time.Hour))
				}

				pipeline.apply(t, delta.Change{})
				check.Must(reference.Apply(t.Context(), assembled, pipeline.keys, nil))
			}

			if before, after := incremental.DescribeAgain(); !slices.Equal(before, after) {
				t.Fatalf("%s: the previous snapshot was modified:\n%s", at, cmp.Diff(before, after))
			}

			if r.IntN(20) == 0 {
				time.Sleep(3 * time.Second) // the second pause outlasts the wait for a repointed route
				dataplane.SweepRecompiles(t.Context(), pipeline.plane, time.Now())
				dataplane.SweepRecompiles(t.Context(), reference, time.Now())
			}

			if want, got := rebuilt.Describe(reference), incremental.Describe(pipeline.plane); !slices.Equal(want, got) {
				t.Fatalf("%s: snapshot (-full +incremental):\n%s", at, cmp.Diff(want, got))
			}
		}
	}

	if len(scopes) != 3 {
		t.Errorf("some scope was never tested: %v", scopes)
	}
}

func (p *planPipeline) checkRejects(t *testing.T, at string, config proxy.Config, want error) {
	t.Helper()

	if _, err := p.sent.Encode(config); fmt.Sprint(err) != want.Error() {
		t.Fatalf("%s: Encode returned %v, want %v", at, err, want)
	}

	if parts, err := proxy.Split(config); err == nil {
		if _, _, err := p.received.Decode(delta.Parts{}.With(parts, nil)); err == nil {
			t.Fatalf("%s: Decode accepted a plan despite %v", at, want)
		}
	}
}

// checkForms compares the last plan with the results of Split and Assemble, and returns the assembled plan.
func (p *planPipeline) checkForms(t *testing.T, at string, config proxy.Config) proxy.Config {
	t.Helper()

	parts := check.Must(proxy.Split(config))
	whole := delta.Parts{}.With(parts, nil)

	for _, got := range []delta.Parts{p.sent.Parts, p.received.Parts} {
		if !reflect.DeepEqual(got.All(), parts) || got.Digest() != whole.Digest() || got.Sum() != whole.Sum() {
			t.Fatalf("%s: parts or digests differ (-full +incremental):\n%s", at, cmp.Diff(parts, got.All()))
		}
	}

	want, got := check.Must(proxy.Assemble(parts)), p.received.Config
	if got.Bundle.Equal(want.Bundle) {
		got.Bundle = want.Bundle
	}

	if !reflect.DeepEqual(got, want) {
		t.Fatalf("%s: decoded %+v, want %+v", at, got, want)
	}

	return want
}

func TestUpdatesRecompileOnlyWhatChanged(t *testing.T) {
	config := callersPlan(newAuthority(t, trustDomain).bundle(t), 2, 2, 3)
	pipeline := planPipeline{plane: newUnstartedPlane()}
	pipeline.send(t, config)

	unrelated := config.Listeners[3].Name
	route, balancer := dataplane.CompiledRoute(pipeline.plane, unrelated)

	config.Position.Revision++
	pipeline.send(t, config)

	config = withEndpoints(config, "t0", numberedEndpoints("t0", 2))
	changed := pipeline.send(t, config).Clusters

	if len(changed) != 2 || &changed[0].Endpoints[0] != &changed[1].Endpoints[0] {
		t.Errorf("want two changed clusters that share their endpoints, got %v", changed)
	}

	if got, _ := dataplane.CompiledRoute(pipeline.plane, unrelated); got != route || pipeline.slowUpdates != 1 {
		t.Error("a new revision or a drained instance recompiled an unrelated route")
	}

	config.Listeners = config.Listeners[1:]
	pipeline.send(t, config)

	if _, got := dataplane.CompiledRoute(pipeline.plane, unrelated); got != balancer {
		t.Error("removing a listener rebuilt an unrelated balancer")
	}

	config.Inbounds = nil
	pipeline.send(t, config)

	recompiled := dataplane.SweepRecompiles(t.Context(), pipeline.plane, time.Now().Add(5*time.Second))
	if got, _ := dataplane.CompiledRoute(pipeline.plane, unrelated); !recompiled || got != route {
		t.Errorf("closing a removed port: recompiled %v, kept an unrelated route %v; want both", recompiled, got == route)
	}
}

func TestUpdatesCompileTheSameUnitsOnAnyHost(t *testing.T) {
	authority := newAuthority(t, trustDomain)

	for _, size := range []int{3, 30} {
		config := callersPlan(authority.bundle(t), size, 2, 2)
		pipeline := planPipeline{plane: newUnstartedPlane()}
		pipeline.send(t, withoutService(config, "c0"))

		expect := func(what string, want int, update func()) {
			t.Helper()

			before := dataplane.CompiledUnits(pipeline.plane)
			update()

			compiled := dataplane.CompiledUnits(pipeline.plane)
			maps.DeleteFunc(compiled, func(unit any, _ bool) bool { return before[unit] })

			if len(compiled) != want || pipeline.slowUpdates != 1 {
				t.Errorf("%s next to %d services: compiled %d units, want %d; %d slow updates", what, size, len(compiled), want, pipeline.slowUpdates)
			}
		}

		expect("a registration", 3, func() { pipeline.send(t, config) })
		expect("a certificate", 3, func() {
			pipeline.keys = []*ca.Leaf{authority.leaf(t, service("c0"), time.Hour)}
			pipeline.apply(t, delta.Change{})
		})
		expect("an intention", 1, func() {
			config.Policies = slices.Clone(config.Policies)
			config.Policies[1].Intentions = []intentions.Intention{{Source: "web", Destination: "c1", Action: intentions.Deny}}
			pipeline.send(t, config)
		})
		expect("a deregistration", 0, func() { pipeline.send(t, withoutService(config, "c0")) })
	}
}

func withoutService(config proxy.Config, name string) proxy.Config {
	config.Listeners = slices.DeleteFunc(slices.Clone(config.Listeners), func(l proxy.Listener) bool { return l.Source.Name == name })
	config.Inbounds = slices.DeleteFunc(slices.Clone(config.Inbounds), func(in proxy.Inbound) bool { return in.Service.Name == name })
	config.Clusters = slices.DeleteFunc(slices.Clone(config.Clusters), func(c proxy.Cluster) bool { return c.Traffic.Source.Name == name })
	config.Policies = slices.DeleteFunc(slices.Clone(config.Policies), func(p proxy.Policy) bool { return p.Service.Name == name })

	return config
}

func TestSwappedListenersKeepTheirOwnRoutes(t *testing.T) {
	synctest.Test(t, swapListeners)
}

func swapListeners(t *testing.T) {
	authority := newAuthority(t, trustDomain)
	config := withEndpoints(callersPlan(authority.bundle(t), 1, 2, 1), "t0", nil)
	pipeline := planPipeline{plane: newUnstartedPlane(), keys: []*ca.Leaf{authority.leaf(t, service("c0"), time.Hour)}}
	pipeline.send(t, config)

	config.Listeners = slices.Clone(config.Listeners)
	waiting, ready := &config.Listeners[0], &config.Listeners[1]
	waiting.Address, ready.Address = ready.Address, waiting.Address
	pipeline.send(t, config)

	if route, _ := dataplane.CompiledRoute(pipeline.plane, waiting.Name); route != nil {
		t.Error("a listener that waits for its instances leads to the other listener's destination")
	}
}

// A restarted proxy finds the authorizer in its first plan, which is compiled before the metrics know the trust domain.
func TestFirstPlanLabelsAuthorizerCallsByService(t *testing.T) {
	config := callersPlan(newAuthority(t, trustDomain).bundle(t), 1, 1, 1)
	config.Policies[0].Admission.ExtAuthz = &traffic.ExtAuthz{Remote: traffic.Remote{Service: "default/t0", Port: "main"}}

	registry := prometheus.NewRegistry()
	plane := dataplane.New(dataplane.Config{Log: slog.New(slog.DiscardHandler), Registerer: registry})
	check.Must(plane.Apply(t.Context(), config, nil, nil))

	sources := map[string]bool{}

	for _, family := range check.Must(registry.Gather()) {
		for _, series := range family.GetMetric() {
			for _, label := range series.GetLabel() {
				if label.GetName() == "source" {
					sources[label.GetValue()] = true
				}
			}
		}
	}

	if want := map[string]bool{"default/c0": true}; !maps.Equal(sources, want) {
		t.Errorf("source labels: got %v, want %v", sources, want)
	}
}

// The feed sorts clusters by name, but the updater must not depend on that.
func TestReorderedPlansEqualFullRebuilds(t *testing.T) {
	synctest.Test(t, compareReorderedPlans)
}

func compareReorderedPlans(t *testing.T) {
	var incremental, rebuilt dataplane.SnapshotPrinter

	initial := callersPlan(newAuthority(t, trustDomain).bundle(t), 2, 3, 2)
	r := rand.New(rand.NewPCG(1, 0))
	config, pipeline, reference := initial, planPipeline{plane: newUnstartedPlane()}, newUnstartedPlane()

	for step := range 300 {
		next := mutatePlan(r, config, initial)
		if next.Validate() != nil {
			continue
		}

		config = next
		i, j := r.IntN(len(config.Clusters)), r.IntN(len(config.Clusters))
		config.Clusters[i], config.Clusters[j] = config.Clusters[j], config.Clusters[i]

		pipeline.received.Config = config
		pipeline.apply(t, delta.Change{})
		check.Must(reference.Apply(t.Context(), config, nil, nil))

		if want, got := rebuilt.Describe(reference), incremental.Describe(pipeline.plane); !slices.Equal(want, got) {
			t.Fatalf("step %d: snapshot (-full +incremental):\n%s", step, cmp.Diff(want, got))
		}
	}
}

// BenchmarkPlanUpdate measures the agent's and the proxy's side together, on a host where 20 services each call 10 × 20 instances.
func BenchmarkPlanUpdate(b *testing.B) {
	config := callersPlan(newAuthority(b, trustDomain).bundle(b), 20, 10, 20)
	pipeline := planPipeline{plane: newUnstartedPlane()}
	pipeline.send(b, config)

	b.Run("revision", func(b *testing.B) {
		for b.Loop() {
			config.Position.Revision++
			pipeline.send(b, config)
		}
	})

	b.Run("drain", func(b *testing.B) {
		for b.Loop() {
			config = withEndpoints(config, "t0", numberedEndpoints("t0", 19+int(config.Position.Revision%2)))
			pipeline.send(b, config)
		}
	})
}
