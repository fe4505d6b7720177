package liveness_test

import (
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/sock"
)

// fakeSocket reports a state that the test sets.
type fakeSocket struct {
	mu          sync.Mutex
	state       sock.AckState
	acked, data time.Time
	reads       int
	keepAlive   net.KeepAliveConfig
	userTimeout time.Duration
}

func (s *fakeSocket) AckState() sock.AckState {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.reads++
	state := s.state
	state.SinceAck, state.SinceData = time.Since(s.acked), time.Since(s.data)

	return state
}

func (s *fakeSocket) SetKeepAlive(config net.KeepAliveConfig) { s.keepAlive = config }
func (s *fakeSocket) SetUserTimeout(timeout time.Duration)    { s.userTimeout = timeout }

func (s *fakeSocket) set(state sock.AckState) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.state = state
}

func (s *fakeSocket) acknowledge() {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.state, s.acked = sock.AckState{}, time.Now()
}

type testLink struct {
	*liveness.Link
	socket *fakeSocket
}

func newLink(monitor *liveness.Monitor, path liveness.Path) testLink {
	socket := &fakeSocket{acked: time.Now(), data: time.Now()}
	return testLink{monitor.WatchDialed(socket, path), socket}
}

func newMonitor() *liveness.Monitor { return liveness.NewMonitor(func(string) bool { return false }) }

// loseWrite writes data that is never acknowledged.
func (l testLink) loseWrite(rtt time.Duration) {
	l.Sending()
	l.socket.set(sock.AckState{Queued: true, Retransmits: 1, RTT: rtt})
}

// lostAfter checks the link every second, and returns when it was lost, or 0 if it has survived for limit.
func (l testLink) lostAfter(limit time.Duration, policy liveness.Policy) time.Duration {
	for start := time.Now(); time.Since(start) < limit; {
		time.Sleep(time.Second)

		if l.Check(time.Now()) && l.Lost(time.Now(), policy) {
			return time.Since(start)
		}
	}

	return 0
}

func (l testLink) wantSuspect(t *testing.T, what string, want bool) {
	t.Helper()
	synctest.Wait()

	if l.Suspect() != want {
		t.Errorf("%s: suspect is %t, want %t", what, !want, want)
	}
}

func TestSuspectUntilAcknowledged(t *testing.T) {
	for rtt, timeout := range map[time.Duration]time.Duration{time.Millisecond: time.Second, 600 * time.Millisecond: 2400 * time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			link := newLink(newMonitor(), liveness.Path{})
			time.Sleep(7 * time.Second)
			link.loseWrite(rtt)
			link.Check(time.Now())

			time.Sleep(timeout - time.Millisecond)
			link.wantSuspect(t, "just before the timeout", false)

			time.Sleep(time.Millisecond)
			link.wantSuspect(t, "at the timeout", true)

			link.socket.acknowledge()
			link.Check(time.Now())
			link.wantSuspect(t, "after an acknowledgment", false)
		})
	}
}

func TestWhenExistingWorkEnds(t *testing.T) {
	sending := sock.AckState{Queued: true, Retransmits: 1}
	idle := sock.AckState{Probes: 2}
	down := liveness.Policy{NodeDown: true, Address: "host"}
	datagrams := liveness.Policy{Datagrams: true, Address: "host"}

	for name, test := range map[string]struct {
		state     sock.AckState
		policy    liveness.Policy
		reachable bool
		want      time.Duration // 0 means never
	}{
		"stale but responsive":        {policy: down},
		"stale with a zero window":    {state: sock.AckState{Queued: true, Probes: 1}, policy: down},
		"zero window with a timeout":  {state: sock.AckState{Queued: true}, policy: liveness.Policy{Timeout: 5 * time.Second}},
		"stale and sending":           {state: sending, policy: down, want: 31 * time.Second},
		"stale and idle":              {state: idle, policy: down, want: 41 * time.Second},
		"stale without an address":    {state: sending, policy: liveness.Policy{NodeDown: true}, want: 30 * time.Second},
		"stale but reachable again":   {state: sending, policy: down, reachable: true, want: 152 * time.Second},
		"idle":                        {state: idle, want: 2*time.Hour + 11*time.Minute + 10*time.Second},
		"configured":                  {state: sending, policy: liveness.Policy{Timeout: 8 * time.Second}, want: 8 * time.Second},
		"datagrams in an outage":      {state: sending, policy: datagrams, want: 30 * time.Second},
		"datagrams behind a firewall": {state: sending, policy: datagrams, reachable: true, want: 4 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				link := newLink(liveness.NewMonitor(func(string) bool { return test.reachable }), liveness.Path{})
				link.socket.set(test.state)
				if test.state.Queued {
					link.Sending()
				}

				got := link.lostAfter(3*time.Hour, test.policy)
				if got != test.want {
					t.Errorf("lost after %s, want %s", got, test.want)
				}
			})
		})
	}
}

func TestKernelTimeoutsChangeOnlyDuringSilence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		policy := liveness.Policy{Timeout: time.Hour}
		link := newLink(newMonitor(), liveness.Path{})
		socket := link.socket

		link.loseWrite(0)
		link.lostAfter(time.Minute, policy)
		if socket.userTimeout < time.Hour || socket.keepAlive.Interval*time.Duration(socket.keepAlive.Count) < time.Hour {
			t.Errorf("the kernel would give up first: %s, %+v", socket.userTimeout, socket.keepAlive)
		}

		socket.acknowledge()
		link.lostAfter(time.Second, policy)
		if socket.userTimeout != 0 || socket.keepAlive != dial.KeepAlive() {
			t.Errorf("after the outage: %s, %+v", socket.userTimeout, socket.keepAlive)
		}
	})
}

func TestSilenceSpreadsAlongAPath(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		monitor, path := newMonitor(), liveness.Path{Destination: "a"}
		first, dead, alive := newLink(monitor, path), newLink(monitor, path), newLink(monitor, path)
		elsewhere := newLink(monitor, liveness.Path{Destination: "b"})

		first.loseWrite(0)
		first.lostAfter(time.Second, liveness.Policy{})
		alive.wantSuspect(t, "an idle link", true)
		elsewhere.wantSuspect(t, "a link to another host", false)

		alive.socket.acknowledge()
		alive.wantSuspect(t, "a link that has responded", false)

		replacement := newLink(monitor, path)
		dead.loseWrite(0)
		dead.lostAfter(time.Second, liveness.Policy{})
		replacement.wantSuspect(t, "a new link, after another old one has failed", false)

		if elsewhere.socket.reads+replacement.socket.reads != 0 {
			t.Error("healthy links made system calls")
		}

		alive.loseWrite(0)
		alive.Close()
		replacement.wantSuspect(t, "after a link was abandoned while retransmitting", true)
	})
}

func TestOnlyResponsesCountThroughGateways(t *testing.T) {
	for _, relayed := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			monitor, path := newMonitor(), liveness.Path{RelayedRequests: relayed}
			waiting, idle := newLink(monitor, path), newLink(monitor, path)

			waiting.Sending()
			if waiting.lostAfter(time.Minute, liveness.Policy{NodeDown: true}) != 0 {
				t.Error("a slow response ended its link")
			}

			idle.socket.acknowledge()
			idle.wantSuspect(t, "the idle link", relayed)
		})
	}
}

func TestLinksShareOneProbe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var probes atomic.Int32
		monitor := liveness.NewMonitor(func(string) bool {
			probes.Add(1)
			return false
		})

		var links sync.WaitGroup
		for range 100 {
			links.Go(func() {
				link := newLink(monitor, liveness.Path{})
				link.loseWrite(0)
				link.lostAfter(time.Minute, liveness.Policy{NodeDown: true, Address: "host"})
			})
		}

		links.Wait()

		if probes.Load() != 1 {
			t.Errorf("%d probes, want 1", probes.Load())
		}
	})
}

func TestStaleCallerThatSendsProbesGetsMoreTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		socket := &fakeSocket{acked: time.Now(), data: time.Now()}
		link := testLink{newMonitor().Watch(socket), socket}
		stale := liveness.Policy{NodeDown: true}

		link.loseWrite(0)
		link.lostAfter(25*time.Second, stale)
		socket.set(sock.AckState{Queued: true, Retransmits: 9, Segments: 1})

		got := link.lostAfter(time.Hour, stale)
		if got != 122*time.Second {
			t.Errorf("lost %s after the caller's probe, want just over TCP's longest backoff", got)
		}
	})
}

// After an outage of the whole network, the host that reconnects first sees all others as stale for a moment.
func TestLateReportOfStaleNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		socket := &fakeSocket{acked: time.Now(), data: time.Now()}
		link := testLink{newMonitor().Watch(socket), socket}
		stale := liveness.Policy{NodeDown: true}

		link.loseWrite(0)
		for range 2 {
			link.lostAfter(45*time.Second, liveness.Policy{})
			if link.lostAfter(25*time.Second, stale) != 0 {
				t.Fatal("the link was lost before its node had time to reconnect")
			}
		}

		if link.lostAfter(10*time.Second, stale) == 0 {
			t.Error("the link was kept although its node stayed stale")
		}
	})
}

// Windows reports nothing about acknowledgments.
func TestLinkWithoutAckStateIsLeftToTheKernel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		socket := &opaqueSocket{}
		link := testLink{Link: newMonitor().WatchDialed(socket, liveness.Path{})}
		link.Sending()

		if after := link.lostAfter(time.Hour, liveness.Policy{NodeDown: true}); after != 0 {
			t.Errorf("the link was lost after %s", after)
		}

		link.wantSuspect(t, "after an hour without a response", false)

		if socket.keepAlive.Enable || socket.userTimeout != 0 {
			t.Error("the kernel's timeouts were changed")
		}
	})

	probes := dial.KeepAlive()
	timeout := probes.Idle + time.Duration(probes.Count)*probes.Interval
	if timeout.Truncate(time.Minute) != 10*time.Minute {
		t.Errorf("the kernel closes an idle connection after %s, want about 10 minutes", timeout)
	}
}

type opaqueSocket struct{ fakeSocket }

func (*opaqueSocket) AckState() sock.AckState { return sock.AckState{} }

func TestSharedLinkIsSuspectUntilDataArrives(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		link := newLink(newMonitor(), liveness.Path{})
		link.SharedResponses = true

		time.Sleep(time.Second)
		link.loseWrite(time.Millisecond)
		link.lostAfter(5*time.Second, liveness.Policy{})

		link.socket.acknowledge()
		link.Check(time.Now())
		link.wantSuspect(t, "after an acknowledgment", true)

		link.socket.data = time.Now()
		link.wantSuspect(t, "after data", false)
	})
}

func TestLinkIsSuspectUntilItsOwnWritesGetThrough(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		monitor := newMonitor()
		link := newLink(monitor, liveness.Path{})

		time.Sleep(time.Second)
		link.loseWrite(time.Millisecond)
		link.lostAfter(15*time.Second, liveness.Policy{})

		// The outage is over, and the remote side's retransmission timer fires first.
		replacement := newLink(monitor, liveness.Path{})
		link.socket.data = time.Now()
		link.Received()
		link.Check(time.Now())
		link.wantSuspect(t, "after data, but no acknowledgment", true)

		link.lostAfter(5*time.Second, liveness.Policy{})
		replacement.wantSuspect(t, "an idle link from after the outage", false)

		link.socket.acknowledge()
		link.Check(time.Now())
		link.wantSuspect(t, "after an acknowledgment", false)
	})
}
