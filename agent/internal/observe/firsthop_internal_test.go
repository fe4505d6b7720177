package observe

import (
	"net/netip"
	"testing"
	"time"

	"github.com/meshd/meshd/agent/capture"
)

func TestOnlyUndeliveredSYNsAreLost(t *testing.T) {
	for name, tc := range map[string]struct {
		hooks []hook
		want  hook
	}{
		"output firewall":        {[]hook{hookTranslated}, hookTranslated},
		"cgroup filter":          {[]hook{hookTranslated, hookSent, hookTranslated}, hookSent},
		"retransmission passes":  {[]hook{hookTranslated, hookTranslated, hookSent, hookLooped, hookDelivered}, 0},
		"held and retransmitted": {[]hook{hookTranslated, hookDelivered, hookTranslated, hookSent}, 0},
		"pushed back":            {[]hook{hookPushedBack, hookPushedBack}, 0},
		"log overflows":          {[]hook{hookTranslated, hookOverflow}, 0},
	} {
		log := newQueue()

		now := time.Now()
		log.add(attempt{hook: hookOutput, flow: flow{to: netip.MustParseAddrPort("10.0.0.2:80")}, at: now})
		for _, passed := range tc.hooks {
			log.add(attempt{hook: passed, flow: flow{to: netip.MustParseAddrPort("127.0.0.1:15100")}})
		}

		hops := newRecorder().firstHops
		hops.pending = []capturedSYN{{at: now}}
		if log.lost {
			hops.noteGap(now)
		}

		if hops.decide(log, now.Add(time.Second)) {
			t.Errorf("%s: blocked before the first retransmission", name)
		}

		hops.decide(log, now.Add(deliveryTimeout))
		if got := hops.blocked[firstHop{}].lastSeen; got != tc.want {
			t.Errorf("%s: blocked after hook %q, want %q", name, got, tc.want)
		}
	}
}

func TestABlockageLastsWhileItsCallsAreCaptured(t *testing.T) {
	syn := capturedSYN{destination: netip.MustParseAddrPort("10.0.0.2:80"), port: 15100, at: time.Now()}
	rules := &capture.Rules{Callers: []capture.Caller{{Port: syn.port}}, Instances: []netip.AddrPort{syn.destination}}
	h, morning := newHost(Inputs{Capture: []*capture.Rules{rules}}, true), syn.at.Add(8*time.Hour)

	hops := newRecorder().firstHops
	hops.addLoss(blockage{syn, hookTranslated})

	hops.expire(h, morning)
	if !hops.isBlocked(syn.hop) {
		t.Error("a nightly job's blockage expired")
	}

	rules.Instances = nil
	hops.expire(h, morning)
	if hops.isBlocked(syn.hop) {
		t.Error("the blockage outlasted a rollback")
	}
}
