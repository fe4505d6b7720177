package check_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
)

// kernel is a table of listening sockets. Those in hidden are found only by every
// second look.
type kernel struct {
	mu             sync.Mutex
	listen, hidden []string
	// takes are addresses that take connections without being listed.
	takes    []string
	err      error
	looks    int
	connects int
}

func (k *kernel) dial(_ context.Context, _, address string) (net.Conn, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.connects++
	if !slices.Contains(k.takes, address) {
		return nil, syscall.ECONNREFUSED
	}
	near, far := net.Pipe()
	_ = far.Close()
	return near, nil
}

func (k *kernel) set(edit func(*kernel)) {
	k.mu.Lock()
	defer k.mu.Unlock()
	edit(k)
}

func (k *kernel) sockets() ([]procnet.Socket, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.looks++
	if k.err != nil {
		return nil, k.err
	}
	var all []procnet.Socket
	for _, a := range k.listen {
		all = append(all, procnet.Socket{Address: netip.MustParseAddrPort(a)})
	}
	for _, a := range k.hidden {
		if k.looks%2 == 0 {
			all = append(all, procnet.Socket{Address: netip.MustParseAddrPort(a)})
		}
	}
	return all, nil
}

func at(addresses ...string) map[string][]netip.AddrPort {
	ports := map[string][]netip.AddrPort{}
	for _, a := range addresses {
		ports[web] = append(ports[web], netip.MustParseAddrPort(a))
	}
	return ports
}

// watch runs a group with the ports of web until the end of the test.
func watch(t *testing.T, cfg check.Config, ports map[string][]netip.AddrPort) *check.Group {
	t.Helper()
	cfg.Log = slog.New(slog.DiscardHandler)
	g := check.New(cfg)
	g.Set(web, check.Instance{})
	g.Watch(t.Context(), ports)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- g.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			t.Errorf("Run: %v", err)
		}
	})
	return g
}

// says returns what the states of web say.
func says(g *check.Group) (all []string) {
	for _, s := range g.States(web) {
		all = append(all, s.Name+" "+string(s.Health)+": "+s.Output)
	}
	return all
}

const (
	gone  = "listening critical: no longer listening on 127.0.0.1:8080"
	never = "listening critical: not listening on 127.0.0.1:8080 yet"
)

// TestWatch walks through the life of applications: what listens at each step, and
// what the instance's states say within a second.
func TestWatch(t *testing.T) {
	t.Parallel()
	type step struct {
		listen, hidden, takes []string
		err                   error
		want                  []string
	}
	rows := map[string]struct {
		ports []string
		steps []step
	}{
		"never seen": {ports: []string{"127.0.0.1:8080"}, steps: []step{
			{want: []string{never}},
			{listen: []string{"127.0.0.1:8081", "10.0.0.1:8080"}, want: []string{never}},
		}},
		"in another namespace": {ports: []string{"127.0.0.1:8080"}, steps: []step{
			{want: []string{never}},
			{want: []string{never}, takes: []string{"127.0.0.1:8081"}},
			{takes: []string{"127.0.0.1:8080"}},
			{},
			{listen: []string{"127.0.0.1:8080"}},
			{want: []string{gone}},
		}},
		"blind from the start": {ports: []string{"127.0.0.1:8080"}, steps: []step{
			{err: errors.New("no /proc"), want: []string{never}},
			{err: errors.New("no /proc"), takes: []string{"127.0.0.1:8080"}},
		}},
		"ends and comes back": {ports: []string{"127.0.0.1:8080"}, steps: []step{
			{want: []string{never}},
			{listen: []string{"127.0.0.1:8080"}},
			{want: []string{gone}},
			{listen: []string{"127.0.0.1:8080"}},
			{want: []string{gone}},
		}},
		"on every address": {ports: []string{"127.0.0.1:8080"}, steps: []step{
			{listen: []string{"0.0.0.0:8080"}},
			{listen: []string{"[::]:8080"}},
			{listen: []string{"[::ffff:127.0.0.1]:8080"}},
			{listen: []string{"[::1]:8080"}, want: []string{gone}},
		}},
		"one of two ports": {ports: []string{"127.0.0.1:8080", "127.0.0.1:8081"}, steps: []step{
			{listen: []string{"127.0.0.1:8080", "127.0.0.1:8081"}},
			{listen: []string{"127.0.0.1:8081"}},
			{want: []string{"listening critical: no longer listening on 127.0.0.1:8080, 127.0.0.1:8081"}},
		}},
		"overlooked by the first look": {ports: []string{"127.0.0.1:8080"}, steps: []step{
			{listen: []string{"127.0.0.1:8080"}},
			{hidden: []string{"127.0.0.1:8080"}},
		}},
		"blind": {ports: []string{"127.0.0.1:8080"}, steps: []step{
			{listen: []string{"127.0.0.1:8080"}},
			{err: errors.New("no /proc")},
			{want: []string{gone}},
		}},
		"IPv6": {ports: []string{"[::1]:8080"}, steps: []step{
			{listen: []string{"[::]:8080"}},
			{listen: []string{"0.0.0.0:8080"}, want: []string{"listening critical: no longer listening on [::1]:8080"}},
		}},
	}
	for name, row := range rows {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				k := &kernel{}
				g := watch(t, check.Config{Sockets: k.sockets, Dial: k.dial}, at(row.ports...))
				for i, s := range row.steps {
					k.set(func(k *kernel) { k.listen, k.hidden, k.takes, k.err = s.listen, s.hidden, s.takes, s.err })
					<-time.After(1100 * time.Millisecond)
					if diff := cmp.Diff(s.want, says(g)); diff != "" {
						t.Errorf("step %d (-want +got):\n%s", i, diff)
					}
				}
			})
		})
	}
}

// TestWatchAnnounces: the end of an application wakes who waits for Changed, and
// nothing is looked at for instances without ports.
func TestWatchAnnounces(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		k := &kernel{listen: []string{"127.0.0.1:8080"}}
		g := watch(t, check.Config{Sockets: k.sockets, Dial: k.dial}, nil)
		<-time.After(time.Minute)
		if k.looks != 0 {
			t.Errorf("%d looks without a port", k.looks)
		}
		g.Watch(t.Context(), at("127.0.0.1:8080"))
		<-time.After(time.Second)
		changed, ended := g.Changed(), time.Now()
		k.set(func(k *kernel) { k.listen = nil })
		<-changed
		if took := time.Since(ended); took > 500*time.Millisecond {
			t.Errorf("told after %s", took)
		}
		// Without the port nothing is known of it.
		g.Watch(t.Context(), map[string][]netip.AddrPort{web: nil})
		if got := says(g); got != nil {
			t.Errorf("without ports: %v", got)
		}
	})
}

// TestWatchAfterRestart: what the last process saw counts, for the same address.
func TestWatchAfterRestart(t *testing.T) {
	t.Parallel()
	rows := map[string]struct {
		port string
		want []string
	}{
		"the same port":  {"127.0.0.1:8080", []string{gone}},
		"another port":   {"127.0.0.1:8081", []string{"listening critical: not listening on 127.0.0.1:8081 yet"}},
		"another family": {"[::1]:8080", []string{"listening critical: not listening on [::1]:8080 yet"}},
	}
	for name, row := range rows {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				k := &kernel{listen: []string{"127.0.0.1:8080"}}
				first := watch(t, check.Config{Sockets: k.sockets, Dial: k.dial}, at("127.0.0.1:8080"))
				<-time.After(time.Second)
				earlier := first.All()
				k.set(func(k *kernel) { k.listen = nil }) // ended while no agent ran
				second := watch(t, check.Config{Sockets: k.sockets, Dial: k.dial, Earlier: earlier}, at(row.port))
				<-time.After(time.Second)
				if diff := cmp.Diff(row.want, says(second)); diff != "" {
					t.Errorf("(-want +got):\n%s", diff)
				}
			})
		})
	}
}

// TestWatchAfterUpgrade checks that the state saved by 0.2.0, which worded it differently, still counts.
func TestWatchAfterUpgrade(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		k := &kernel{} // the application stopped while no agent ran
		saved := check.State{Name: "listening", Kind: check.KindListen, Health: catalog.HealthPassing, Output: "listens at 127.0.0.1:8080"}
		g := watch(t, check.Config{Sockets: k.sockets, Dial: k.dial, Earlier: map[string][]check.State{web: {saved}}}, at("127.0.0.1:8080"))
		<-time.After(time.Second)
		if diff := cmp.Diff([]string{gone}, says(g)); diff != "" {
			t.Errorf("(-want +got):\n%s", diff)
		}
	})
}

// TestWatchKnowsAtOnce: what serves already is never critical for a moment, and one
// that was connected to is left alone, by the next process too.
func TestWatchKnowsAtOnce(t *testing.T) {
	t.Parallel()
	rows := map[string]*kernel{
		"listed":               {listen: []string{"127.0.0.1:8080"}},
		"in another namespace": {takes: []string{"127.0.0.1:8080"}},
	}
	for name, k := range rows {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				first := watch(t, check.Config{Sockets: k.sockets, Dial: k.dial}, at("127.0.0.1:8080"))
				if got := says(first); got != nil {
					t.Errorf("at once: %v", got)
				}
				<-time.After(time.Minute)
				tried := k.connects
				if tried > 1 {
					t.Errorf("%d connections to an application that has taken one", tried)
				}
				second := watch(t, check.Config{Sockets: k.sockets, Dial: k.dial, Earlier: first.All()}, at("127.0.0.1:8080"))
				<-time.After(time.Minute)
				if got := says(second); got != nil || k.connects != tried {
					t.Errorf("after a restart: %v, %d more connections", got, k.connects-tried)
				}
			})
		})
	}
}

// TestWatchUDPElsewhere: nothing shows whether an application in another network has bound its port.
func TestWatchUDPElsewhere(t *testing.T) {
	t.Parallel()
	for address, want := range map[string][]string{
		"198.51.100.7:9": nil,
		"127.0.0.1:9":    {"listening critical: not listening on 127.0.0.1:9 yet"},
	} {
		g := watch(t, check.Config{Dial: (&kernel{}).dial}, nil)
		g.Watch(t.Context(), at(address), web)
		if diff := cmp.Diff(want, says(g)); diff != "" {
			t.Errorf("%s (-want +got):\n%s", address, diff)
		}
	}
}

// TestWatchWhileIdle checks that a host on which no socket closes is rarely scanned, and that exits and restarts are still
// detected within 200 ms.
func TestWatchWhileIdle(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const bound = 200 * time.Millisecond
		var closed changes.Signal
		listening := []string{"127.0.0.1:8080"}
		k := &kernel{listen: listening}
		g := watch(t, check.Config{Sockets: k.sockets, SocketClosed: closed.Next, Dial: k.dial}, at("127.0.0.1:8080"))
		scansDuring := func(wait func()) (n int) {
			k.set(func(k *kernel) { k.looks = 0 })
			wait()
			k.set(func(k *kernel) { n = k.looks })
			return n
		}
		expect := func(when string, within time.Duration, want ...string) {
			<-time.After(within)
			synctest.Wait()
			if diff := cmp.Diff(want, says(g)); diff != "" {
				t.Errorf("%s (-want +got):\n%s", when, diff)
			}
		}
		expect("at first", 1010*time.Millisecond)
		if n := scansDuring(func() { <-time.After(time.Minute) }); n != 12 {
			t.Errorf("%d scans in an idle minute, want 12", n)
		}
		n := scansDuring(func() {
			for range 100 {
				closed.Announce()
				<-time.After(10 * time.Millisecond)
			}
		})
		if n > 5 {
			t.Errorf("%d scans in a second with 100 closed connections, want at most 5", n)
		}
		expect("after the connections", time.Second)

		k.set(func(k *kernel) { k.listen = nil })
		closed.Announce()
		expect("after an exit", bound, gone)
		k.set(func(k *kernel) { k.listen = listening })
		expect("after a restart", bound)
		expect("idle again", time.Second)
		k.set(func(k *kernel) { k.listen = nil })
		expect("after an exit without an event", changes.IdleInterval, gone)
	})
}

// An instance that must be polled doesn't cause scans of the other instances' sockets.
func TestPolledInstanceLeavesTheOthersIdle(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var closed changes.Signal

		k := &kernel{listen: []string{"127.0.0.1:8080"}}
		g := watch(t, check.Config{Sockets: k.sockets, SocketClosed: closed.Next, Dial: k.dial}, at("127.0.0.1:8080"))
		g.Watch(t.Context(), map[string][]netip.AddrPort{"udp": {netip.MustParseAddrPort("127.0.0.1:9")}}, "udp")

		time.Sleep(1010 * time.Millisecond)
		k.set(func(k *kernel) { k.looks = 0 })
		time.Sleep(10 * time.Second)

		k.set(func(k *kernel) {
			if k.looks != 2 {
				t.Errorf("%d scans in 10 idle seconds, want 2", k.looks)
			}

			k.listen = nil
		})
		closed.Announce()
		time.Sleep(200 * time.Millisecond)

		if diff := cmp.Diff([]string{gone}, says(g)); diff != "" {
			t.Errorf("after an exit (-want +got):\n%s", diff)
		}
	})
}

func TestStoppedApplicationsDoNotDelayAStartingOne(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		k := &kernel{}
		g := watch(t, check.Config{Sockets: k.sockets, Dial: k.dial}, nil)

		add := func(instance string, port uint16) string {
			address := netip.AddrPortFrom(netip.MustParseAddr("127.0.0.1"), port)
			g.Set(instance, check.Instance{Checks: []catalog.Check{{Name: "beat", TTL: catalog.Duration(time.Hour)}}})
			g.Watch(t.Context(), map[string][]netip.AddrPort{instance: {address}})

			return address.String()
		}
		expectFound := func(instance, address string) {
			t.Helper()
			k.set(func(k *kernel) { k.takes = []string{address} })
			time.Sleep(1100 * time.Millisecond)

			if states := g.States(instance); len(states) != 1 {
				t.Errorf("%s wasn't found within a second: %v", instance, states)
			}
		}

		for i := range uint16(200) {
			add(fmt.Sprint("stopped-", i), 1000+i)
		}

		time.Sleep(2 * time.Minute)

		address := add("new", 8080)
		time.Sleep(2 * time.Second)
		expectFound("new", address)

		for i := range 3 {
			instance := fmt.Sprint("stopped-", i)
			if err := g.Report(instance, "beat", catalog.HealthPassing, ""); err != nil {
				t.Fatal(err)
			}

			expectFound(instance, fmt.Sprint("127.0.0.1:", 1000+i))
		}
	})
}

func TestWatchConnectsOnlyToNewPorts(t *testing.T) {
	t.Parallel()

	k := new(kernel)
	g := check.New(check.Config{Log: slog.New(slog.DiscardHandler), Sockets: k.sockets, Dial: k.dial})

	ports := at("127.0.0.1:8080")
	g.Watch(t.Context(), ports)

	ports["other"] = []netip.AddrPort{netip.MustParseAddrPort("127.0.0.1:8081")}
	g.Watch(t.Context(), ports)

	if k.connects != 2 {
		t.Errorf("got %d connection attempts, want one for each port", k.connects)
	}
}
