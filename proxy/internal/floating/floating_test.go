package floating_test

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy/internal/floating"
	"github.com/meshd/meshd/tests/testutil/check"
)

var (
	vip = netip.MustParseAddr("10.0.0.100")
	key = floating.Key{Service: spiffe.Service("mesh.test", "default", "db"), Port: 5432}
)

// host runs one instance. A dead host loses everything that it sends.
type host struct {
	responder floating.Responder
	changed   changes.Signal

	holds, dead, envoy, denies atomic.Bool
	dials, watches             atomic.Int32
}

func (h *host) set(holds bool) {
	h.holds.Store(holds)
	h.changed.Announce()
	time.Sleep(20 * time.Millisecond)
}

func (h *host) follow(ctx context.Context, report func([]netip.Addr)) {
	_ = changes.Follow(func(context.Context) {
		if h.holds.Load() {
			report([]netip.Addr{vip})
		} else {
			report(nil)
		}
	}, h.changed.Next)(ctx)
}

type hostConn struct {
	net.Conn
	host *host
}

func (c hostConn) Write(p []byte) (int, error) {
	if c.host.dead.Load() {
		return len(p), nil
	}

	return c.Conn.Write(p)
}

// rig is a caller, and the hosts a, b and c. The adoption records a.
type rig struct {
	t       *testing.T
	config  floating.Config
	tracker *floating.Tracker
	a, b, c *host
	warning atomic.Pointer[[]catalog.Problem]
	// declared is whether the next plan records that the address floats.
	declared bool
}

func simulate(t *testing.T, run func(*rig)) {
	t.Helper()

	synctest.Test(t, func(t *testing.T) {
		t.Helper()

		r := &rig{t: t, a: &host{}, b: &host{}, c: &host{}}
		hosts := map[string]*host{"a": r.a, "b": r.b, "c": r.c}

		for _, h := range hosts {
			h.responder.Follow = h.follow
		}

		var serving sync.WaitGroup
		defer serving.Wait()

		dial := func(_ context.Context, _ floating.Key, instance floating.Instance) (net.Conn, error) {
			h := hosts[instance.Node]
			h.dials.Add(1)

			switch {
			case h.dead.Load():
				return nil, errors.New("no route to host")
			case h.envoy.Load():
				return nil, floating.ErrUnsupported
			}

			caller, destination := net.Pipe()

			serving.Go(func() { //nolint:contextcheck // the watch outlives its dial
				h.watches.Add(1)
				defer h.watches.Add(-1)

				h.responder.Serve(t.Context(), hostConn{destination, h}, func() bool { return !h.denies.Load() })
			})

			return caller, nil
		}

		r.warning.Store(new([]catalog.Problem))
		r.config = floating.Config{
			Log: slog.New(slog.DiscardHandler), Dial: dial, Warn: func(problems []catalog.Problem) { r.warning.Store(&problems) },
			Store: &memoryStore{},
		}
		r.tracker = r.config.NewTracker()

		defer func() { r.tracker.Close() }()

		r.plan("a", "b", "c")
		run(r)
	})
}

func (r *rig) plan(nodes ...string) {
	group := floating.Group{Recorded: map[netip.Addr]floating.Instance{vip: {}}}
	group.Floating = map[netip.Addr]bool{vip: r.declared}

	for _, node := range nodes {
		instance := floating.Instance{Node: node, ID: "db"}
		group.Instances = append(group.Instances, instance)

		if node == "a" {
			group.Recorded[vip] = instance
		}
	}

	r.tracker.Update(map[floating.Key]floating.Group{key: group}, 0)
}

// call expects a new connection to go to a node, after a wait of at most limit.
func (r *rig) call(want string, limit time.Duration) *floating.Lease {
	r.t.Helper()

	start := time.Now()

	lease := check.Must(r.tracker.Acquire(r.t.Context(), key, vip))
	if waited := time.Since(start); lease.Instance.Node != want || waited > limit {
		r.t.Fatalf("a call went to %q after %s, want %q within %s", lease.Instance.Node, waited, want, limit)
	}

	return lease
}

// wantVacant expects a new connection to fail, after a wait of at most limit.
func (r *rig) wantVacant(limit time.Duration) {
	r.t.Helper()

	start := time.Now()

	_, err := r.tracker.Acquire(r.t.Context(), key, vip)
	if waited := time.Since(start); !errors.Is(err, floating.ErrVacant) || waited > limit {
		r.t.Fatalf("a call returned %v after %s, want ErrVacant within %s", err, waited, limit)
	}

	r.wantWarning("vacant")
}

func (r *rig) declare(floats bool) {
	r.declared = floats
	r.plan("a", "b", "c")
}

func (r *rig) wantOpen(lease *floating.Lease, want bool) {
	r.t.Helper()
	synctest.Wait()

	if open := lease.OnMove(nil); open != want {
		r.t.Fatalf("the connection to %s is open: %t, want %t", lease.Instance.Node, open, want)
	}
}

func (r *rig) wantWarning(want catalog.ProblemKind) {
	r.t.Helper()
	synctest.Wait()

	var got catalog.ProblemKind
	for _, problem := range *r.warning.Load() {
		got += problem.Kind
	}

	if got != want {
		r.t.Fatalf("the warning is %q, want %q", got, want)
	}
}

func TestCallsWaitForTheNextHolder(t *testing.T) {
	simulate(t, func(r *rig) {
		r.a.set(true)
		session := r.call("a", 0)

		moved := make(chan struct{})
		session.OnMove(func() { close(moved) })

		r.a.set(false)
		time.AfterFunc(time.Second, func() {
			r.b.holds.Store(true)
			r.b.changed.Announce()
		})
		r.call("b", time.Second)
		<-moved
		r.wantWarning("")
	})
}

func TestSessionsSurviveABriefLoss(t *testing.T) {
	simulate(t, func(r *rig) {
		r.b.set(true)
		session := r.call("b", 0)

		r.b.set(false)
		r.b.set(true)
		r.wantOpen(session, true)
	})
}

func TestDeadHolderLosesToANewClaim(t *testing.T) {
	simulate(t, func(r *rig) {
		r.a.set(true)
		session := r.call("a", 0)

		r.a.dead.Store(true)
		r.b.set(true)
		r.call("b", 200*time.Millisecond)
		r.wantOpen(session, false)
		r.wantWarning("")

		// It returns, and takes the address back.
		r.a.dead.Store(false)
		r.a.set(true)
		r.b.set(false)
		r.call("a", 0)
	})
}

func TestHolderWithoutAProxyKeepsTheAddress(t *testing.T) {
	simulate(t, func(r *rig) {
		r.b.set(true)
		session := r.call("b", 0)

		r.b.responder.Close()
		time.Sleep(time.Hour)
		r.call("b", 0)
		r.wantOpen(session, true)
	})
}

func TestRebootedHolderMustClaimAgain(t *testing.T) {
	for _, declared := range []bool{false, true} {
		for _, stillHolds := range []bool{false, true} {
			simulate(t, func(r *rig) {
				r.declare(declared)
				r.b.set(true)
				failed := r.call("b", 0)

				r.b.dead.Store(true)
				r.b.set(stillHolds)
				failed.Suspect()
				time.Sleep(30 * time.Second)

				r.b.dead.Store(false)
				session := r.call("b", 0)
				session.Confirm(r.t.Context())
				r.wantOpen(session, stillHolds)
			})
		}
	}
}

func TestConfirmKeepsAHolderThatRefusesWatches(t *testing.T) {
	simulate(t, func(r *rig) {
		r.b.set(true)
		r.call("b", 0).Confirm(r.t.Context())

		if dials := r.b.dials.Load(); dials != 1 {
			r.t.Errorf("a healthy watch was opened %d times, want 1", dials)
		}

		r.b.responder.Close()
		time.Sleep(time.Second)

		session := r.call("b", 0)
		session.Confirm(r.t.Context())
		r.wantOpen(session, true)
	})
}

func TestConflictUsesTheRecordedInstance(t *testing.T) {
	simulate(t, func(r *rig) {
		r.b.set(true)
		onB := r.call("b", 0)

		r.c.set(true)
		onA := r.call("a", time.Second)
		r.wantWarning("conflict")
		r.wantOpen(onB, true)

		r.c.set(false)
		r.call("b", 0)
		r.wantWarning("")
		r.wantOpen(onA, false)
		r.wantOpen(onB, true)
	})
}

func TestRestartDoesNotMoveASharedAddress(t *testing.T) {
	simulate(t, func(r *rig) {
		r.a.set(true)
		r.b.set(true)
		session := r.call("a", time.Second)
		time.Sleep(time.Minute)

		// Its proxy ends the watch, and can't be reached for a second.
		r.a.denies.Store(true)
		r.a.set(false)
		r.a.set(true)
		time.AfterFunc(time.Second, func() { r.a.denies.Store(false) })

		r.call("a", 10*time.Second)
		r.wantOpen(session, true)

		// If it stays away, the only claimant gets the address.
		r.a.responder.Close()
		time.Sleep(time.Second)
		r.call("b", 10*time.Second)
		r.wantOpen(session, false)
	})
}

func TestVacantAddressLeadsNowhere(t *testing.T) {
	simulate(t, func(r *rig) {
		r.a.set(true)
		session := r.call("a", 0)

		r.a.set(false)
		r.wantVacant(10 * time.Second)
		r.wantOpen(session, false)

		time.Sleep(time.Hour)
		r.wantVacant(0)

		r.b.set(true)
		r.call("b", 0)
		r.wantWarning("")
	})
}

func TestClaimsOutlastThePlan(t *testing.T) {
	simulate(t, func(r *rig) {
		r.b.set(true)
		r.call("b", 0).Release()

		r.tracker.Update(nil, 0)
		r.b.set(false)
		r.plan("a", "b", "c")
		r.wantVacant(10 * time.Second)
	})
}

func TestOnlyInstanceReleasesTheAddressWhileIdle(t *testing.T) {
	simulate(t, func(r *rig) {
		r.plan("a")
		r.a.set(true)
		r.call("a", 0).Release()
		time.Sleep(time.Hour)

		r.a.set(false)
		r.wantVacant(10 * time.Second)
	})
}

func TestRecordNeedsNoEarlierClaim(t *testing.T) {
	for _, recordedIsDown := range []bool{false, true} {
		simulate(t, func(r *rig) {
			r.a.dead.Store(recordedIsDown)
			r.declare(true)
			r.wantVacant(10 * time.Second)
		})
	}
}

func TestRecordEndsSessionsAtOnce(t *testing.T) {
	simulate(t, func(r *rig) {
		r.declare(true)
		r.b.set(true)
		session := r.call("b", 0)

		r.b.set(false)
		r.wantOpen(session, false)
	})
}

func TestRecordChangesDuringAVacancy(t *testing.T) {
	simulate(t, func(r *rig) {
		session := r.call("a", 0)

		r.declare(true)
		r.wantOpen(session, false)
		r.b.set(true)
		r.b.set(false)
		r.wantVacant(10 * time.Second)

		r.declare(false)
		r.call("a", 0)
		r.wantWarning("unclaimed")
	})
}

func TestRecordKeepsEnvoyAndSilentHolders(t *testing.T) {
	simulate(t, func(r *rig) {
		r.declare(true)
		r.a.envoy.Store(true)
		r.call("a", 0)

		r.b.set(true)
		session := r.call("b", 0)

		r.b.responder.Close()
		time.Sleep(time.Hour)
		r.call("b", 0)
		r.wantOpen(session, true)
	})
}

func TestTranslatedAddressCostsNothingPerCall(t *testing.T) {
	simulate(t, func(r *rig) {
		for range 100 {
			r.call("a", 0).Release()
			time.Sleep(time.Second)
		}

		r.wantWarning("unclaimed")

		time.Sleep(time.Hour)
		r.wantWarning("")

		if dials, watches := r.a.dials.Load(), r.a.watches.Load(); dials != 1 || watches != 0 {
			t.Errorf("100 calls and an idle hour took %d connections and left %d open, want 1 and 0", dials, watches)
		}
	})
}

func TestMoveWhileIdle(t *testing.T) {
	simulate(t, func(r *rig) {
		r.a.set(true)
		r.call("a", 0).Release()
		time.Sleep(time.Hour)

		r.a.set(false)
		r.b.set(true)
		r.call("b", 0)
	})
}

func TestFirstCallWaitsForARestartingHolder(t *testing.T) {
	simulate(t, func(r *rig) {
		r.b.set(true)
		r.b.dead.Store(true)
		time.AfterFunc(500*time.Millisecond, func() { r.b.dead.Store(false) })

		r.call("b", time.Second)
	})
}

func TestMoveAfterALongVacancy(t *testing.T) {
	simulate(t, func(r *rig) {
		r.a.set(true)
		r.call("a", 0).Release()
		r.a.set(false)
		time.Sleep(time.Hour)

		r.b.set(true)
		r.call("b", 0)
	})
}

func TestRecordedInstanceIsRemoved(t *testing.T) {
	simulate(t, func(r *rig) {
		r.a.set(true)
		session := r.call("a", 0)

		r.tracker.Update(nil, 0)
		r.plan("b", "c")
		r.wantVacant(0)
		r.wantOpen(session, true)

		r.b.set(true)
		r.call("b", 0)
		r.wantOpen(session, false)
	})
}

func TestRecordedInstanceOnEnvoy(t *testing.T) {
	simulate(t, func(r *rig) {
		r.a.envoy.Store(true)
		r.call("a", 0)
		r.wantWarning("")

		r.b.set(true)
		r.call("b", 0)

		r.b.set(false)
		r.call("a", 0)
	})
}

func TestDeniedCallerGetsNoResponse(t *testing.T) {
	simulate(t, func(r *rig) {
		r.b.denies.Store(true)
		r.b.set(true)
		r.call("a", 800*time.Millisecond) // it looks like a proxy that is restarting

		r.c.denies.Store(true)
		r.c.set(true)
		r.call("a", 0)
	})
}

func FuzzParseAddresses(f *testing.F) {
	f.Add("10.0.0.1 fd00::1 ")

	f.Fuzz(func(t *testing.T, line string) {
		addresses, _ := floating.ParseAddresses(line)

		for _, address := range addresses {
			if !address.IsValid() {
				t.Errorf("%q has an invalid address", line)
			}
		}
	})
}
