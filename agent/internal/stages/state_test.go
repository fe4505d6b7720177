package stages_test

import (
	"encoding/json"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/internal/stages"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	enforced = `[{"address":"10.0.0.2:3306","node":"b","instance":"db","port":"sql","enforced":true}]`
	absent   = `[{"address":"10.0.0.2:3306","node":"b","instance":"db","enforced":true,"absent":true}]`
)

func name(service string) catalog.Name { return catalog.Name{Namespace: "default", Name: service} }

// host runs the adoptable service web, which may call db.
type host struct {
	stages.Inputs

	t          *testing.T
	state      stages.State
	waiting    bool
	proxyReady bool
}

func newHost(t *testing.T) *host {
	t.Helper()

	h := &host{t: t, proxyReady: true}
	h.Inputs = stages.Inputs{
		Now: time.Now(), View: &view.Snapshot{}, Loaded: true,
		Definitions: []catalog.Definition{{Name: "web", Port: 80, Adoptable: true}},
		Routes:      func(catalog.Name, netip.AddrPort) bool { return h.proxyReady },
	}
	h.receive(view.Matched(name("web")), "default/db", "true")

	return h
}

func (h *host) receive(topic view.Topic, key, value string) {
	h.View = h.View.With(view.Edits{topic: {key: []byte(value)}})
	h.wait(0)
}

// wait takes a step before and after the given time. Each starts from the saved state, as after a restart.
func (h *host) wait(d time.Duration) {
	for _, passed := range []time.Duration{0, d} {
		var saved stages.State

		check.NoError(h.t, json.Unmarshal(check.Must(json.Marshal(h.state)), &saved))
		h.Now = h.Now.Add(passed)

		next, progress := saved.Next(h.Inputs)
		h.state, h.waiting = next, progress.Waiting
	}
}

// expect checks how far db's address has come.
func (h *host) expect(when, want string) {
	h.t.Helper()

	got := "released"

	switch addresses := h.state.Addresses(); {
	case len(addresses) == 0:
		got = "unknown"
	case len(h.state.Kernel().Enforced) > 0:
		got = "in the kernel"
	case addresses[0].Meshed.Has(name("web")):
		got = "in the proxy"
	}

	if h.waiting {
		got += ", waiting"
	}

	if got != want {
		h.t.Fatalf("%s, the address is %q, want %q", when, got, want)
	}
}

func TestProxyIsFirstAndLast(t *testing.T) {
	t.Parallel()

	h := newHost(t)
	h.proxyReady = false
	h.receive(view.Adopted(), "default/db", enforced)
	h.expect("before the proxy is ready", "in the proxy, waiting")

	h.proxyReady = true
	h.wait(0)
	h.proxyReady = false
	h.wait(0)
	h.expect("after the proxy was ready once", "in the kernel")

	h.receive(view.Upstream(name("web"), name("db")), "instance/b/db", `{"ports":[{"name":"sql","stage":"closed"}]}`)
	h.receive(view.Adopted(), "default/db", "[]")
	h.expect("while the port is still closed", "in the kernel, waiting")

	h.Loaded = false
	h.wait(time.Minute)
	h.wait(time.Minute)
	h.expect("until the kernel has the new rules", "in the proxy")

	h.Loaded = true
	h.wait(time.Minute)
	h.expect("after that", "released")

	if !h.state.Kernel().InProxy {
		t.Error("the kernel would refuse the SYNs that the proxy still holds")
	}

	h.wait(time.Hour)
	h.expect("an hour later", "unknown")

	if h.state.Kernel().InProxy {
		t.Error("the kernel keeps a rule for an address that the proxy has forgotten")
	}
}

func TestClosedStandbyHoldsOnlyAFloatingAddress(t *testing.T) {
	t.Parallel()

	for meshAddress, want := range map[string]string{"10.0.0.9:7443": "in the kernel, waiting", "10.0.0.2:7443": "released"} {
		h, instances := newHost(t), view.Upstream(name("web"), name("db"))
		h.receive(view.Adopted(), "default/db", enforced)
		h.receive(instances, "instance/b/db", `{"mesh_address":"`+meshAddress+`","ports":[{"name":"sql","stage":"seen"}]}`)
		h.receive(instances, "instance/c/db", `{"ports":[{"name":"sql","stage":"closed"}]}`)

		h.receive(view.Adopted(), "default/db", "[]")
		h.wait(2 * time.Second)
		h.expect("with the mesh address "+meshAddress, want)
	}
}

func TestDoubtChangesNothing(t *testing.T) {
	t.Parallel()

	h := newHost(t)
	h.receive(view.Adopted(), "default/db", absent)
	h.expect("before root has accepted the port", "unknown")

	for _, item := range []string{enforced, absent, `"unreadable"`} {
		h.receive(view.Adopted(), "default/db", item)
		h.wait(24 * time.Hour)
		h.expect("with "+item, "in the kernel")
	}

	h.View = &view.Snapshot{}
	h.wait(0)
	h.expect("without a view", "in the kernel")
}

func TestJumpToClosedPassesThroughEnforced(t *testing.T) {
	t.Parallel()

	h := newHost(t)
	expect := func(want catalog.Stage, waiting bool) {
		t.Helper()

		got := h.state.Kernel().Local[name("web")].Stage
		if got != want || h.waiting != waiting {
			t.Fatalf("the stage is %q (waiting: %t), want %q (%t)", got, h.waiting, want, waiting)
		}
	}

	h.receive(view.Traffic(name("web")), "adoption", `{"stage":"closed"}`)
	h.wait(time.Second)
	expect(catalog.StageEnforced, true)

	for range 5 {
		h.Postponed = h.Now
		h.wait(4 * time.Second)
		expect(catalog.StageEnforced, true)
	}

	h.wait(time.Minute)
	expect(catalog.StageClosed, false)

	h.Postponed = h.Now
	h.wait(0)
	expect(catalog.StageClosed, false)

	h.View = &view.Snapshot{}
	h.wait(0)
	expect(catalog.StageClosed, false)
}

func TestCallerAddressesOutlastTheAdoption(t *testing.T) {
	t.Parallel()

	h := newHost(t)
	h.receive(view.Traffic(name("web")), "adoption", `{"stage":"routed"}`)
	h.View = h.View.With(view.Edits{view.Traffic(name("web")): {"adoption": nil}})

	h.wait(time.Minute)
	if len(h.state.Local) != 0 || len(h.state.RoutedServices()) != 1 {
		t.Errorf("a minute after the deletion, the state is %+v", h.state)
	}

	h.wait(time.Hour)
	if len(h.state.RoutedServices()) != 0 {
		t.Errorf("an hour after the deletion, the state is %+v", h.state)
	}
}

func TestWithheldTopicsOpenNothing(t *testing.T) {
	t.Parallel()

	const (
		allowed = `{"name":"a","services":["web"]}`
		routed  = `[{"address":"10.0.0.2:3306","node":"b","instance":"db","port":"sql"}]`
	)

	traffic, matched := view.Traffic(name("web")), view.Matched(name("web"))

	for cause, edits := range map[string]view.Edits{
		"a revoked name": {
			view.Node(): {"spec": []byte(`{"name":"a"}`)}, traffic: {"adoption": nil}, matched: {"default/db": nil},
		},
		"an unreadable node record": {
			view.Node(): {"spec": nil}, traffic: {"adoption": nil}, matched: {"default/db": nil}, view.Adopted(): {"default/db": nil},
		},
		"an unknown stage": {traffic: {"adoption": []byte(`{"stage":"sealed"}`)}},
	} {
		h := newHost(t)
		h.receive(view.Node(), "spec", allowed)
		h.receive(view.Adopted(), "default/db", routed)
		h.receive(traffic, "adoption", `{"stage":"closed"}`)
		h.wait(time.Minute)

		h.View = h.View.With(edits)
		h.wait(time.Hour)

		kernel := h.state.Kernel()
		if kernel.Local[name("web")].Stage != catalog.StageClosed || len(kernel.Routed) != 1 || h.waiting {
			t.Errorf("after %s, the kernel has %+v (waiting: %t)", cause, kernel, h.waiting)
		}

		h.View = h.View.With(view.Edits{traffic: {"adoption": nil}})
		h.receive(view.Node(), "spec", allowed)

		if len(h.state.Local) != 0 {
			t.Errorf("after %s, deleting the adoption has no effect", cause)
		}
	}
}

func TestLostStateOpensNoPort(t *testing.T) {
	t.Parallel()

	h := newHost(t)
	h.Definitions = []catalog.Definition{{
		Name: "web", Adoptable: true, Ports: []catalog.DefinitionPort{{Name: "admin", Port: 81}, {Name: "public", Port: 80}},
	}}

	key := source.Key(h.Definitions[0])
	h.state = stages.Recover(capture.InEffect{Ports: []capture.AdoptablePort{
		{Instance: key, Name: "admin", Stage: catalog.StageClosed},
		{Instance: key, Name: "public", Stage: catalog.StageEnforced},
	}}, h.Definitions)
	h.wait(0)

	got := h.state.Kernel().Local[name("web")]
	if got.Stage != catalog.StageClosed || !slices.Equal(got.OpenPorts, []string{"public"}) {
		t.Errorf("the recovered stage is %+v", got)
	}
}
