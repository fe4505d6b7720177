package multiplex_test

import (
	"bytes"
	"crypto/rand"
	"errors"
	"io"
	"maps"
	"net/netip"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
)

// group is a Group and the destination that it dials. It must be used in a synctest bubble.
type group struct {
	*multiplex.Group
	t        *testing.T
	budget   sock.MemoryBudget // of both sides
	bulk     multiplex.BulkMeter
	accepted chan *multiplex.Channel
	wires    []*wire // the caller's
	unusable multiplex.Conn
}

// newGroup returns a group that spreads its channels, as for requests.
func newGroup(t *testing.T) *group {
	t.Helper()

	return newGroupOf(t, false)
}

func newGroupOf(t *testing.T, sessions bool) *group {
	t.Helper()

	g := &group{t: t, accepted: make(chan *multiplex.Channel, 1)}
	g.Group = multiplex.NewGroup(multiplex.GroupConfig{
		Sessions: sessions,
		Budget:   &g.budget,
		Bulk:     &g.bulk,
		Usable:   func(conn multiplex.Conn) bool { return conn != g.unusable },
		Paused:   func(error, time.Duration) {},
	})

	return g
}

func (g *group) dial() *wire {
	near, far := newWires()
	g.wires = append(g.wires, near)
	g.t.Cleanup(func() { _ = near.Close() })

	link := multiplex.NewLink(far, &g.budget, func(c *multiplex.Channel) { g.accepted <- c })
	go func() { _ = link.Run() }()

	return near
}

// request returns both ends of a channel that hasn't been accepted yet.
func (g *group) request(purpose multiplex.Purpose) (caller, destination *multiplex.Channel) {
	seat := g.Reserve()
	if seat.Dials() {
		seat.Start(g.dial())
	}

	caller = seat.Open(purpose)

	return caller, <-g.accepted
}

func (g *group) session() (caller, destination *multiplex.Channel) {
	caller, destination = g.request(multiplex.Purpose{Session: true})
	destination.Accept()
	check.NoError(g.t, caller.AwaitAccept(time.Second))

	return caller, destination
}

// transfer sends size bytes, and checks that they arrive.
func transfer(t *testing.T, from, to *multiplex.Channel, size int) {
	t.Helper()

	sent, got := make([]byte, size), make([]byte, size)
	_, _ = rand.Read(sent)

	go func() { _, _ = from.Write(sent) }()

	if _, err := io.ReadFull(to, got); err != nil || !bytes.Equal(got, sent) {
		t.Errorf("the data didn't arrive intact: %v", err)
	}

	synctest.Wait()
}

func TestRequestsAreSpread(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newGroup(t)
		load := map[multiplex.Conn]int{}
		opened := 0

		for _, want := range []struct{ requests, links, most int }{{5, 5, 1}, {13, 5, 3}, {47, 5, 10}, {144, 6, 28}, {1088, 17, 64}} {
			for ; opened < want.requests; opened++ {
				c, _ := g.request(multiplex.Purpose{})
				load[c.Transport()]++
			}

			most := slices.Max(slices.Collect(maps.Values(load)))
			if len(load) != want.links || most > want.most {
				t.Errorf("got %d links with up to %d requests, want %+v", len(load), most, want)
			}
		}
	})
}

func TestDestinationLimitsSessions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		near, far := newWires()
		accepted := 0
		link := multiplex.NewLink(far, &sock.MemoryBudget{}, func(*multiplex.Channel) { accepted++ })
		go func() { _ = link.Run() }()

		var input []byte
		for id := range uint32(70) {
			input = append(input, frame(session, 1, id+1, "\x00")...)
		}

		feed(near, slices.Concat(input, frame(reset, 0, 1, ""), frame(session, 1, 99, "\x00")), 255)

		if accepted != 65 {
			t.Errorf("accepted %d sessions, want 64, and one more after a reset", accepted)
		}
	})
}

func TestPurposeReachesTheDestination(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newGroup(t)
		for _, want := range []multiplex.Purpose{
			{},
			{Session: true, Open: meshlink.Open{Client: netip.MustParseAddr("192.0.2.1")}},
			{Session: true, Open: meshlink.Open{Receipt: true, Client: netip.MustParseAddr("2001:db8::1")}},
			{Session: true, Open: meshlink.Open{Dialed: netip.MustParseAddrPort("192.0.2.1:80")}},
			{Session: true},
		} {
			_, destination := g.request(want)
			if destination.Purpose() != want {
				t.Errorf("got %+v, want %+v", destination.Purpose(), want)
			}
		}
	})
}

func TestBurstWaitsOnlyBrieflyForItsLinks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newGroup(t)
		dialers := []*multiplex.Seat{g.Reserve(), g.Reserve(), g.Reserve(), g.Reserve(), g.Reserve()}
		waiters := []*multiplex.Seat{g.Reserve(), g.Reserve(), g.Reserve(), g.Reserve(), g.Reserve()}

		dialers[0].Start(g.dial())
		dialers[1].Leave(nil)

		start, opened := time.Now(), 0
		for _, seat := range waiters {
			seat.Await(t.Context(), time.Second)
			if seat.Open(multiplex.Purpose{Session: true}) != nil {
				opened++
			}
		}

		if opened != 1 || time.Since(start) != time.Second {
			t.Errorf("%d channels opened in %s, want one channel in 1s", opened, time.Since(start))
		}
	})
}

func TestGroupPauses(t *testing.T) {
	for name, test := range map[string]struct {
		cause func(*group)
		pause time.Duration
	}{
		"bulk":        {func(g *group) { g.bulk.Note(256 << 10); g.bulk.Note(256 << 10) }, time.Minute},
		"no support":  {func(g *group) { g.Reserve().Leave(multiplex.ErrUnsupported) }, 5 * time.Minute},
		"a dead link": {func(g *group) { g.Flush() }, time.Second},
		"a refusal": {func(g *group) {
			_, destination := g.request(multiplex.Purpose{Session: true})
			_ = destination.Close()
		}, 10 * time.Second},
		"loss": {func(g *group) {
			caller, _ := g.session()
			time.Sleep(time.Second)
			g.wires[1].stats.Store(&sock.PathStats{Sent: 500, Lost: 5})
			_ = caller.CloseWrite()
		}, 5 * time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newGroup(t)
				caller, destination := g.session()
				test.cause(g)

				time.Sleep(test.pause - time.Millisecond)
				if g.Reserve() != nil {
					t.Error("got a seat during the pause")
				}

				time.Sleep(time.Millisecond)
				if g.Reserve() == nil {
					t.Error("got no seat after the pause")
				}

				transfer(t, caller, destination, 10)
			})
		})
	}
}

func TestUnusableLinkKeepsOnlyItsSessions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newGroup(t)
		caller, destination := g.session()
		g.unusable = caller.Transport()

		for range 12 {
			next, _ := g.session()
			if next.Transport() == g.unusable {
				t.Error("the link got another session")
			}
		}

		transfer(t, caller, destination, 10)
	})
}

func TestWindowsGrowAndAreRefunded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newGroup(t)
		from, to := g.session()

		for range 4 { // twice in each direction
			transfer(t, from, to, 2<<20)

			time.Sleep(1500 * time.Millisecond) // the first refund must spare a window that was just used
			if g.budget.Used() < 1<<20 {
				t.Errorf("the window grew by only %d bytes", g.budget.Used())
			}

			time.Sleep(3 * time.Second)
			if g.budget.Used() != 0 {
				t.Errorf("an idle session holds %d bytes of the budget", g.budget.Used())
			}

			from, to = to, from
		}
	})
}

func TestStalledSessionsAreBoundedAndBlockNoOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const limit, sessions = 1 << 20, 12

		g := newGroup(t)
		g.budget.SetLimit(limit)
		endless := make([]byte, 2*limit)

		var stalled []*multiplex.Channel
		buffered := 0

		for range sessions {
			caller, destination := g.session()
			transfer(t, caller, destination, 256<<10)

			go func() { _, _ = caller.Write(endless) }()
			synctest.Wait()

			buffered += destination.State().Buffered
			stalled = append(stalled, destination)
		}

		if buffered > limit+sessions*window {
			t.Errorf("%d bytes are buffered", buffered)
		}

		for _, c := range stalled {
			check.NoError(t, c.Close())
		}

		if g.budget.Used() != 0 {
			t.Errorf("closed sessions hold %d bytes of the budget", g.budget.Used())
		}
	})
}

func TestFinishWaitsForTheDestination(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newGroup(t)
		caller, destination := g.session()
		check.NoError(t, destination.CloseWrite())
		check.Must(io.ReadAll(caller))
		check.NoError(t, errors.Join(caller.CloseWrite(), caller.Close()))

		start := time.Now()
		time.AfterFunc(time.Second, func() { _ = destination.Close() })
		caller.Finish()

		if time.Since(start) != time.Second || g.IdleLinks() != 1 {
			t.Errorf("finished after %s with %d idle links, want 1s and 1", time.Since(start), g.IdleLinks())
		}

		time.Sleep(31 * time.Second)
		if _, err := g.wires[0].Write([]byte{0}); err == nil {
			t.Error("the idle link is still open")
		}
	})
}

func TestAcceptanceDoesNotDependOnTheReceipt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newGroup(t)
		purpose := multiplex.Purpose{Session: true, Open: meshlink.Open{Receipt: true}}

		caller, slow := g.request(purpose)
		slow.Accept()
		check.NoError(t, caller.AwaitAccept(time.Second))

		caller, overloaded := g.request(purpose)
		overloaded.Accept()
		overloaded.AnnounceCut("overload")
		synctest.Wait()

		if caller.Cut() == nil {
			t.Error("a reason ahead of the receipt was lost")
		}
	})
}

func TestEndAfterANormalCloseIsNoError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		caller, destination := newGroup(t).session()
		check.NoError(t, caller.Close())
		synctest.Wait()
		check.NoError(t, destination.CloseWrite())
	})
}

func TestDrainingLinkWaitsOnlyForUndeliveredData(t *testing.T) {
	for stalled, want := range map[bool]time.Duration{false: 20 * time.Second, true: 5 * time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			_, far := newWires()
			far.stalled.Store(stalled)

			start := time.Now()
			link := multiplex.NewLink(far, &sock.MemoryBudget{}, nil)
			link.Drain()
			_ = link.Run()

			if time.Since(start) != want {
				t.Errorf("the link closed after %s, want %s", time.Since(start), want)
			}
		})
	}
}

func TestIdleChannelsAreReusedAfterBulk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newGroup(t)

		caller, destination := g.request(multiplex.Purpose{})
		destination.Accept()
		check.NoError(t, caller.AwaitAccept(time.Second))
		caller.Release()

		g.bulk.Note(1 << 20)
		if g.TakeIdle() != caller {
			t.Error("a request must wait for a handshake, although a channel is idle")
		}

		if g.Reserve() != nil {
			t.Error("a new channel was opened during the pause for bulk")
		}
	})
}

func TestSessionsFillOneLinkFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newGroupOf(t, true)

		for i := range 400 {
			caller, _ := g.session()
			if caller.Transport() != g.wires[i/64] {
				t.Fatalf("session %d isn't on link %d", i, i/64)
			}
		}
	})
}

func TestSessionsShareAShortQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		near, far := newWires()
		t.Cleanup(func() { _ = near.Close() })

		accepted := make(chan *multiplex.Channel, 2)
		link := multiplex.NewLink(far, &sock.MemoryBudget{}, func(c *multiplex.Channel) { accepted <- c })
		go func() { _ = link.Run() }()

		check.Must(near.Write(slices.Concat(frame(session, 1, 1, "\x00"), frame(session, 1, 2, "\x00"))))
		bulk, small := <-accepted, <-accepted

		check.NoError(t, bulk.SetWriteDeadline(time.Now().Add(time.Second)))
		if queued, _ := bulk.Write(make([]byte, window)); queued > 32<<10 {
			t.Errorf("a transfer put %d bytes ahead of the other session", queued)
		}

		check.Must(small.Write([]byte("ping")))
	})
}

func TestQuietLinkGetsNoRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		respond := make(chan struct{})
		p := newPair(t, func(c *multiplex.Channel) {
			c.Accept()
			<-respond
			echo(c)
		})

		waiting, idle := p.take(), p.take()
		idle.Release()

		time.Sleep(time.Second)
		if p.TakeIdle() != nil || p.TakePacked() != nil {
			t.Error("a request would queue behind a response that may have been lost")
		}

		synctest.Wait()
		p.take().Release() // the link has accepted a channel, so the application is merely slow

		close(respond)
		exchange(t, waiting, "request")
		waiting.Release()

		time.Sleep(5 * time.Second)
		first, second := p.TakeIdle(), p.TakeIdle()
		if first == nil || second == nil {
			t.Error("a link that was merely idle is avoided")
		}
	})
}
