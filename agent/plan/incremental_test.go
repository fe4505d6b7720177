package plan_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"reflect"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/ondemand"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/testutil/check"
)

func mustMarshal(value any) string {
	data, err := json.MarshalIndent(value, "", " ")
	if err != nil {
		panic(err)
	}

	return string(data)
}

// fieldCoverage records whether each field of some structs was ever set.
type fieldCoverage map[string]bool

func cover[T any](covered fieldCoverage, values ...T) {
	for _, value := range values {
		for field, content := range reflect.ValueOf(value).Fields() {
			name := reflect.TypeFor[T]().Name() + "." + field.Name
			covered[name] = covered[name] || !content.IsZero()
		}
	}
}

func TestIncrementalEqualsFullRebuild(t *testing.T) {
	t.Parallel()

	histories := check.Quick[uint64](2, 10)
	if os.Getenv("FULL") != "" {
		histories = 300
	}

	// The planner only copies these fields, or doesn't set them.
	covered := fieldCoverage{
		"Config.Leaving": true, "Config.AccessLog": true, "Config.Tracing": true, "Config.Limits": true, "Policy.Unreadable": true,
		"Config.RouteMetrics": true, "Config.RevokedCallers": true,
	}

	for seed := range histories {
		var incremental plan.Incremental
		var previous, previousWant proxy.Config

		h := newHistory(seed)

		for step := range 150 {
			in := h.next()
			got, gotProblems := incremental.Build(in)

			in.Listing = in.View.Listing(nil)
			want, wantProblems := plan.Build(in)

			if !reflect.DeepEqual(want, got) || !slices.Equal(wantProblems, gotProblems) {
				t.Fatalf("seed %d, step %d (-full +incremental):\n%s%s", seed, step,
					cmp.Diff(mustMarshal(want), mustMarshal(got)), cmp.Diff(wantProblems, gotProblems))
			}

			if !slices.Equal(in.Listing.Addresses, h.in.Listing.Addresses) || !reflect.DeepEqual(in.Listing.ByAddress, h.in.Listing.ByAddress) {
				t.Fatalf("seed %d, step %d: listing is %v, want %v", seed, step, h.in.Listing, in.Listing)
			}

			if !reflect.DeepEqual(previous, previousWant) {
				t.Fatalf("seed %d, step %d: the previous plan was modified", seed, step)
			}

			previous, previousWant = got, want

			cover(covered, got)
			cover(covered, got.Clusters...)
			cover(covered, got.Policies...)
		}
	}

	if testing.Short() {
		return // too few histories to set every field
	}

	for field, set := range covered {
		if !set {
			t.Errorf("no plan had %s: add the feature to history", field)
		}
	}
}

// hostShape describes a host with capture on, where each of the first services calls all upstreams.
type hostShape struct{ services, callers, upstreams, instances int }

func (s hostShape) inputs() plan.Inputs {
	in := plan.Inputs{TrustDomain: "mesh.test", MeshListen: ":7443"}
	edits := view.Edits{}

	for i := range s.services {
		d := catalog.Definition{Name: fmt.Sprint("s", i), Port: 80}
		in.Definitions = append(in.Definitions, d)
		edits.Set(view.Intentions(d.Ref()), "all", []byte(`{"source":"*","destination":"*","action":"allow"}`))
		edits.Set(view.Traffic(d.Ref()), "declared", []byte(mustMarshal(d.Service())))
	}

	for i := range s.callers {
		d := &in.Definitions[i]
		in.Captured = append(in.Captured, plan.Captured{Source: d.Ref(), Port: uint16(30000 + i), Via: []netip.Addr{netip.MustParseAddr("127.0.0.6")}})

		for j := range s.upstreams {
			upstream := catalog.Definition{Name: fmt.Sprint("u", j), ID: "x", Port: 80}
			topic := view.Upstream(d.Ref(), upstream.Ref())
			d.Upstreams = append(d.Upstreams, catalog.Upstream{Service: upstream.Name, LocalPort: uint16(1000 + i*s.upstreams + j)})
			edits.Set(topic, "service", []byte(mustMarshal(upstream.Service())))

			for k := range s.instances {
				node := fmt.Sprint("n", k)
				edits.Set(topic, "instance/"+node+"/x", []byte(mustMarshal(upstream.Instance(node, "10.0.0.1:7443"))))
				edits.Set(topic, "status/"+node+"/x", []byte(`{"health":"passing"}`))
			}
		}
	}

	in.View = view.NewSnapshot(catalog.Position{}, edits)

	return in
}

func (s hostShape) changes() map[string]view.Edits {
	all := map[string]view.Edits{"unrelated": {}, "drain": {}, "deny": {}, "policy": {}}
	all["unrelated"].Set(view.Servers(), "a", []byte("{}"))
	all["deny"].Set(view.Intentions(named("s0")), "x", []byte(`{"source":"x","destination":"s0","action":"deny"}`))

	for i := range s.callers {
		topic := view.Upstream(named(fmt.Sprint("s", i)), named("u0"))
		all["drain"].Set(topic, "status/n0/x", []byte(`{"health":"passing","drain":true}`))
		all["policy"].Set(topic, "policy", []byte(`{"name":"u0","limits":{"requests":9}}`))
	}

	return all
}

func TestWorkIsProportionalToTheChange(t *testing.T) {
	t.Parallel()

	shape := hostShape{services: 30, callers: 2, upstreams: 2, instances: 5}

	for change, want := range map[string]int{"unrelated": 0, "deny": 2, "drain": 2 * shape.callers, "policy": 1 + 7*shape.callers} {
		var incremental plan.Incremental

		in := shape.inputs()
		before, _ := incremental.Build(in)
		computed := incremental.Computed()

		in.View = in.View.With(shape.changes()[change])
		after, _ := incremental.Build(in)

		got := incremental.Computed() - computed
		if got != want {
			t.Errorf("%s: ran %d computations, want %d", change, got, want)
		}

		for what, ok := range map[string]bool{
			"listeners":            &before.Listeners[0] == &after.Listeners[0],
			"inbounds":             &before.Inbounds[0] == &after.Inbounds[0],
			"policies":             &before.Policies[0] == &after.Policies[0] || change == "deny",
			"clusters":             &before.Clusters[0] == &after.Clusters[0] || change == "drain" || change == "policy",
			"unaffected endpoints": &before.Clusters[1].Endpoints[0] == &after.Clusters[1].Endpoints[0],
			"callers' endpoints":   &after.Clusters[0].Endpoints[0] == &after.Clusters[2].Endpoints[0],
		} {
			if !ok {
				t.Errorf("%s: the %s are not shared", change, what)
			}
		}

		in.Definitions, in.Captured = nil, nil
		incremental.Build(in)

		var fresh plan.Incremental
		fresh.Build(in)

		if incremental.Cached() != fresh.Cached() {
			t.Errorf("%s: %d cache entries remain without services, want %d", change, incremental.Cached(), fresh.Cached())
		}
	}
}

func TestNewServiceLeavesTheOthersAlone(t *testing.T) {
	t.Parallel()

	computations := func(services int) int {
		var incremental plan.Incremental

		in := hostShape{services: services, callers: 2, upstreams: 2, instances: 5}.inputs()
		incremental.Build(in)
		before := incremental.Computed()

		in.Definitions = append(slices.Clone(in.Definitions), catalog.Definition{Name: "new", Port: 80})
		incremental.Build(in)

		return incremental.Computed() - before
	}

	if small, large := computations(5), computations(50); small != large || large > 10 {
		t.Errorf("ran %d computations next to 5 services, and %d next to 50", small, large)
	}
}

// The services here compete for a few addresses, and move in and out of the gateways' section.
func TestSectionsEqualFullRebuild(t *testing.T) {
	t.Parallel()

	var incremental plan.Incremental

	h := newHistory(1)
	in, instances := h.next(), map[string]catalog.Definition{}

	for step := range 400 {
		d := catalog.Definition{Name: pick(h, "a", "a-b", "job", "web"), ID: pick(h, "x", "y"), Port: pick[uint16](h, 0, 80)}
		key := source.Key(d)

		switch h.random.IntN(7) {
		case 0:
			delete(instances, key)
		case 1:
			in.Places = map[string]plan.Place{key: pick(h, plan.Place{Network: "net"}, plan.Place{Ingress: jobIngress("job-1", 0)})}
		case 2:
			in.Captured = most(h, plan.Captured{Source: d.Ref(), Port: 1001, Via: []netip.Addr{netip.MustParseAddr("127.0.0.6")}})
		case 3:
			in.Uses = most(h, ondemand.Use{Destination: named("api")}, ondemand.Use{Source: d.Ref(), Destination: named("db")})
		default:
			d.Upstreams = []catalog.Upstream{{Service: "api", LocalPort: pick[uint16](h, 1001, 1002, 1003)}}
			if h.rarely() {
				d.Gateway = &catalog.GatewayHost{}
			}

			instances[key] = d
		}

		in.Definitions = nil
		for _, key := range slices.Sorted(maps.Keys(instances)) {
			in.Definitions = append(in.Definitions, instances[key])
		}

		got, gotProblems := incremental.Build(in)
		want, wantProblems := plan.Build(in)

		if !reflect.DeepEqual(want, got) || !slices.Equal(wantProblems, gotProblems) {
			t.Fatalf("step %d (-full +incremental):\n%s%s", step, cmp.Diff(mustMarshal(want), mustMarshal(got)), cmp.Diff(wantProblems, gotProblems))
		}
	}
}

func TestLookupLeavesThePlanAlone(t *testing.T) {
	t.Parallel()

	var incremental plan.Incremental

	in := hostShape{services: 5, callers: 2, upstreams: 2, instances: 1}.inputs()
	incremental.Build(in)
	before := incremental.Computed()

	in.Uses = []ondemand.Use{{Destination: named("db")}}
	incremental.Build(in)

	if got := incremental.Computed() - before; got != 0 {
		t.Errorf("ran %d computations for a DNS lookup", got)
	}
}

func BenchmarkChange(b *testing.B) {
	for _, shape := range []hostShape{{20, 20, 10, 20}, {200, 5, 2, 20}, {2000, 5, 2, 20}, {1, 1, 1, 1000}} {
		in := shape.inputs()
		original := in.View

		for change, edits := range shape.changes() {
			b.Run(fmt.Sprint(shape, "/", change), func(b *testing.B) {
				var incremental plan.Incremental

				in.View = original
				other := original.With(edits)
				incremental.Build(in)

				for b.Loop() {
					in.View, other = other, in.View
					incremental.Build(in)
				}
			})
		}
	}
}
