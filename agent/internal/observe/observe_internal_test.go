package observe

import (
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// databaseHost returns a host whose service listens on port 5000 of all addresses.
func databaseHost(discover bool, adoption catalog.Adoption) *host {
	definition := catalog.Definition{Name: "db", Adoptable: true, Ports: []catalog.DefinitionPort{{Name: "sql", Port: 5000}}}

	h := newHost(Inputs{
		Services: []source.Service{{Definition: definition}},
		Adoption: func(catalog.Name) (catalog.Adoption, bool) { return adoption, true },
	}, discover)
	h.setListeners([]socket{{local: netip.MustParseAddrPort("0.0.0.0:5000")}})

	return h
}

// inboundCall returns a call from the nth address of a /8 network.
func inboundCall(network byte, n int) call {
	from := netip.AddrFrom4([4]byte{network, 0, byte(n >> 8), byte(n)})
	return call{Inbound: true, Source: from, Destination: netip.MustParseAddrPort("10.1.0.1:5000")}
}

func TestWarningsFollowTheStage(t *testing.T) {
	now := time.Now()
	enforced := catalog.Adoption{Stage: catalog.StageEnforced}

	for name, row := range map[string]struct {
		discover bool
		adoption catalog.Adoption
		usage    usage
		want     catalog.ProblemKind
	}{
		"not opted in":   {false, catalog.Adoption{}, usage{Last: now}, "port-open"},
		"no stage":       {true, catalog.Adoption{}, usage{Last: now}, "direct-callers"},
		"routed":         {true, catalog.Adoption{Stage: catalog.StageRouted}, usage{Last: now}, ""},
		"enforced":       {true, enforced, usage{Last: now}, "direct-callers"},
		"earlier caller": {true, enforced, usage{Last: now.Add(-time.Second)}, "port-open"},
		"pooled caller":  {true, enforced, usage{Last: now.Add(-time.Hour), open: 1}, "direct-callers"},
		"kept open":      {true, catalog.Adoption{Stage: catalog.StageClosed, OpenPorts: []string{"sql"}}, usage{Last: now}, ""},
	} {
		h, calls := databaseHost(row.discover, row.adoption), newHistory()
		*calls.usage(inboundCall(10, 1)) = row.usage

		var w warnings
		w.track(h, now)

		var got catalog.ProblemKind
		for _, problem := range w.problems(h, calls, now) {
			got += problem.Kind
		}

		if got != row.want {
			t.Errorf("%s: got %q, want %q", name, got, row.want)
		}
	}
}

func TestCapturedCallToOwnAddressIsNoBypass(t *testing.T) {
	member := catalog.Definition{Name: "nats", Workload: catalog.Workload{User: "61001"}}
	routes := catalog.Definition{Name: "routes", Protect: true, Ports: []catalog.DefinitionPort{{Name: "tcp", Port: 6222}}}
	listed, unlisted := netip.MustParseAddrPort("10.1.0.1:6222"), netip.MustParseAddrPort("127.0.0.1:6222")

	h := newHost(Inputs{
		Services: []source.Service{{Definition: member}, {Definition: routes}},
		Adoption: func(catalog.Name) (catalog.Adoption, bool) { return catalog.Adoption{}, false },
		Capture: []*capture.Rules{{
			Instances: []netip.AddrPort{listed},
			Callers:   []capture.Caller{{Service: member.Ref()}},
			Protected: []capture.Protected{{Service: routes.Ref(), Port: 6222, Transport: "tcp"}},
		}},
	}, false)
	h.addresses = []netip.Addr{listed.Addr()}

	for outbound, want := range map[call]int{
		{Caller: workload{User: 61001}, Destination: listed}:   0,
		{Caller: workload{User: 61001}, Destination: unlisted}: 1,
		{Caller: workload{User: 61002}, Destination: listed}:   1,
	} {
		calls, now := newHistory(), time.Now()
		calls.usage(outbound).Last = now

		var w warnings
		w.track(h, now)

		if got := w.problems(h, calls, now); len(got) != want {
			t.Errorf("%+v: got %+v, want %d warnings", outbound, got, want)
		}
	}
}

func TestRemoteSourcesRarelyChangeAWarning(t *testing.T) {
	h, calls, now := databaseHost(true, catalog.Adoption{}), newHistory(), time.Now()

	var w warnings
	w.track(h, now)

	var texts []string
	for n := 300; n > 0; n-- {
		now = now.Add(10 * time.Second)
		calls.usage(inboundCall(10, n)).Last = now
		texts = append(texts, w.problems(h, calls, now)[0].Text)
	}

	texts = slices.Compact(texts)
	if len(texts) != maxNamed+1 {
		t.Errorf("300 callers caused %d texts: %q", len(texts), texts)
	}

	later := w.problems(h, calls, now.Add(liveWindow+time.Second))
	if later[0].Kind != "port-open" {
		t.Errorf("after the callers have left: %+v", later)
	}
}

func TestPublicSourcesHaveTheirOwnQuota(t *testing.T) {
	calls := newHistory()
	for n := range 10000 {
		calls.usage(inboundCall(203, n)).Connections++
	}

	internal := inboundCall(10, 1)
	calls.usage(internal).Connections++

	total := calls.calls[call{Inbound: true, Destination: internal.Destination}]
	if len(calls.calls) != maxExternalPerPort+2 || calls.calls[internal] == nil || total.Connections != 10000-maxExternalPerPort {
		t.Errorf("got %d calls and the total %+v", len(calls.calls), total)
	}

	calls.expire(time.Now())
	if len(calls.calls)+len(calls.used) != 0 {
		t.Errorf("expiry left %d calls and %d quotas", len(calls.calls), len(calls.used))
	}
}

func TestQueueIgnoresRetransmissionsAndReportsLoss(t *testing.T) {
	q := newQueue()
	q.add(attempt{hook: hookInput})
	q.add(attempt{hook: hookInput})

	settled, lost := q.take(time.Now())
	if len(settled) != 1 || lost {
		t.Errorf("one SYN, sent twice: %d attempts, lost %t", len(settled), lost)
	}

	q.add(attempt{hook: hookInput, flow: flow{to: netip.MustParseAddrPort("10.1.0.1:5000")}})
	if !q.waiting() {
		t.Error("a caller hid a connection by reusing its sequence number for another port")
	}

	for n := range uint32(2 * maxQueued) {
		q.add(attempt{hook: hookInput, segment: segment{sequence: n}})
	}

	settled, lost = q.take(time.Now())
	if len(settled) != maxQueued || !lost {
		t.Errorf("a flood: %d attempts, lost %t", len(settled), lost)
	}
}

// knownCgroups lists paths by hash. The agent's has the hash 1.
type knownCgroups []string

func (k knownCgroups) path(hash uint32) string { return k[hash] }
func (k knownCgroups) own() string             { return k[1] }

func TestHealthChecksAreNotCalls(t *testing.T) {
	h := databaseHost(true, catalog.Adoption{})
	h.cgroups = knownCgroups{"", "/agent.service", "/backup.service"}
	local := flow{netip.MustParseAddrPort("127.0.0.1:40000"), netip.MustParseAddrPort("127.0.0.1:5000")}

	for cgroup, want := range []bool{false, false, true} {
		_, got := h.classify(attempt{hook: hookOutput, flow: local, user: h.agentUser, cgroup: uint32(cgroup)})
		if got != want {
			t.Errorf("cgroup %d: recorded %t, want %t", cgroup, got, want)
		}
	}
}

func FuzzParseSegment(f *testing.F) {
	f.Add(append([]byte{0x45, 9: 6}, make([]byte, 30)...))
	f.Add(append([]byte{0x60, 6: 60, 40: 6}, make([]byte, 27)...))

	f.Fuzz(func(t *testing.T, packet []byte) {
		addresses, _, ok := parseSegment(packet)
		if ok != (addresses.from.IsValid() && addresses.to.IsValid()) {
			t.Errorf("got %v, %t", addresses, ok)
		}
	})
}

func TestNomadsOwnPortsGetNoWarning(t *testing.T) {
	for id, want := range map[string]int{"_nomad-server-abc": 0, "_nomad-client-abc": 0, "_nomad-task-abc": 1} {
		definition := catalog.Definition{Name: "nomad", Port: 5000, Meta: map[string]string{consul.MetaID: id}}
		h := newHost(Inputs{Services: []source.Service{{Definition: definition, Registration: &source.Registration{}}}}, true)
		h.setListeners([]socket{{local: netip.MustParseAddrPort("0.0.0.0:5000")}})

		calls, now := newHistory(), time.Now()
		*calls.usage(inboundCall(10, 1)) = usage{Last: now}

		var w warnings
		w.track(h, now)

		if got := w.problems(h, calls, now); len(got) != want {
			t.Errorf("%s: got %v, want %d warnings", id, got, want)
		}
	}
}
