package observe

import (
	"net/netip"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
)

// addProbe adds the packets of an inbound connection that is accepted and then reset.
func addProbe(r *recorder, h *host, c call, at time.Time) {
	client := flow{netip.AddrPortFrom(c.Source, 40000), c.Destination}

	r.add(h, attempt{hook: hookInput, flow: client, at: at})
	r.add(h, attempt{hook: hookAccepted, flow: client.reversed(), segment: segment{acknowledged: 1}, at: at})
	r.add(h, attempt{hook: hookClosing, flow: client, segment: segment{sequence: 1, flags: flagRST}, at: at})
	r.decide(at.Add(holdTime))
}

func TestOnlyRegularProbesAreHealthChecks(t *testing.T) {
	for interval, want := range map[time.Duration]observation.Outcome{
		10 * time.Millisecond: observation.Probed,
		2 * time.Second:       observation.Connected,
		5 * time.Minute:       observation.Connected,
		24 * time.Hour:        observation.Probed,
	} {
		h, r, start := databaseHost(true, catalog.Adoption{}), newRecorder(), time.Now()
		for n := range 5 {
			addProbe(r, h, inboundCall(10, 1), start.Add(time.Duration(n)*interval))
		}

		got := r.history.calls[inboundCall(10, 1)].outcome()
		if got != want {
			t.Errorf("a probe every %s: got %q, want %q", interval, got, want)
		}
	}
}

func TestHealthCheckNextToStoppedBackends(t *testing.T) {
	for deadPorts, wantCaller := range map[uint16]bool{8: true, 1000: false} {
		h, r, start := databaseHost(true, catalog.Adoption{}), newRecorder(), time.Now()
		live := inboundCall(10, 1)

		for n := range 15 {
			at := start.Add(time.Duration(n) * 2 * time.Second)

			for port := range deadPorts {
				dead := live
				dead.Destination = netip.AddrPortFrom(live.Destination.Addr(), 20000+port)
				r.scans.addMiss(dead, at)
			}

			addProbe(r, h, live, at)
		}

		counts := r.history.calls[live]
		if isCaller := counts != nil && counts.outcome() == observation.Connected; isCaller != wantCaller {
			t.Errorf("next to %d dead ports, the client is a caller: %t", deadPorts, isCaller)
		}
	}
}

func TestManyScannersAreNotAHealthCheck(t *testing.T) {
	h, r, now := databaseHost(true, catalog.Adoption{}), newRecorder(), time.Now()

	var w warnings
	w.track(h, now)

	for n := range 200 {
		now = now.Add(time.Second)
		addProbe(r, h, inboundCall(203, n), now)
	}

	problems := w.problems(h, r.history, now)
	if len(problems) != 1 || problems[0].Kind != "port-open" {
		t.Errorf("scans caused %+v", problems)
	}

	// The quota of public sources is full, so this caller is part of the total.
	for range healthCheckProbes {
		now = now.Add(10 * time.Second)
		addProbe(r, h, inboundCall(198, 1), now)
	}

	problems = w.problems(h, r.history, now)
	if len(problems) != 1 || problems[0].Kind != "direct-callers" {
		t.Errorf("a health check caused %+v", problems)
	}
}

func TestScanDoesNotReviveAFormerCaller(t *testing.T) {
	h, r, now := databaseHost(true, catalog.Adoption{}), newRecorder(), time.Now()
	*r.history.usage(inboundCall(10, 1)) = usage{Connections: 1, Outcome: observation.Connected, Last: now.Add(-time.Hour)}

	var w warnings
	w.track(h, now)
	addProbe(r, h, inboundCall(10, 1), now)

	problems := w.problems(h, r.history, now)
	if len(problems) != 1 || problems[0].Kind != "port-open" {
		t.Errorf("the scan caused %+v", problems)
	}
}

func TestCallersSavedWithoutAnOutcomeAreKept(t *testing.T) {
	h, r, c := databaseHost(true, catalog.Adoption{}), newRecorder(), inboundCall(10, 1)

	saved := `[{"call":{"inbound":true,"source":"10.0.0.1","destination":"10.1.0.1:5000"},"usage":{"connections":3}}]`
	if err := r.history.decode([]byte(saved)); err != nil {
		t.Fatal(err)
	}

	r.add(h, attempt{hook: hookInput, flow: flow{netip.AddrPortFrom(c.Source, 40000), c.Destination}, at: time.Now()})

	got := r.history.calls[c]
	if got.Connections != 4 || got.outcome() != "" {
		t.Errorf("after one failure: %+v", got)
	}
}

func TestOutboundHistoryIsBounded(t *testing.T) {
	calls, now := newHistory(), time.Now()
	calls.addresses = []netip.Addr{netip.MustParseAddr("10.1.0.1")}

	for n := range 100_000 {
		network := []byte{172, 198}[n%2]
		address := netip.AddrFrom4([4]byte{network, 18, byte(n >> 8), byte(n)})

		c := call{Caller: workload{User: uint32(n % 7)}, Destination: netip.AddrPortFrom(address, uint16(n))}
		if calls.usage(c) == nil {
			calls.summarize(c, now)
		}
	}

	if len(calls.calls) != maxRemote || len(calls.summaries) != maxSummaries+2 {
		t.Errorf("got %d calls and %d summaries", len(calls.calls), len(calls.summaries))
	}

	if calls.usage(call{Destination: netip.MustParseAddrPort("10.1.7.7:5432")}) == nil {
		t.Error("there is no room for a call to a nearby address")
	}
}
