package proxyhost

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/listen"
	"github.com/meshd/meshd/tests/testutil/check"
)

// fakeProxies is a stand-in for the feed server.
type fakeProxies struct {
	status  atomic.Pointer[[]feed.ProxyStatus]
	stopped atomic.Bool
	changed changes.Signal
}

func (f *fakeProxies) Status() []feed.ProxyStatus { return *f.status.Load() }
func (f *fakeProxies) Stopped() bool              { return f.stopped.Load() }
func (f *fakeProxies) Changed() <-chan struct{}   { return f.changed.Next() }

func TestConnectionsQueueOnlyForTheGracePeriod(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var proxies fakeProxies
		var rejections atomic.Int32
		proxies.status.Store(new([]feed.ProxyStatus))
		go new(outage).whileUnserved(t.Context(), &proxies, func(time.Time, bool) { rejections.Add(1) })
		serving := []feed.ProxyStatus{{State: feed.Active, Current: true}}
		for _, step := range []struct {
			name   string
			status []feed.ProxyStatus
			lasts  time.Duration
			want   int32
		}{
			{"a slow start", nil, restartGrace - time.Second, 0},
			{"a serving proxy", serving, time.Hour, 0},
			{"a restart", nil, restartGrace - time.Second, 0},
			{"a proxy that has no plan", []feed.ProxyStatus{{State: feed.Active}}, time.Second, 1},
			{"only a draining proxy", []feed.ProxyStatus{{State: feed.Draining, Current: true}}, 3 * rejectInterval, 3},
			{"a proxy that is too old, and serves its cached plan", []feed.ProxyStatus{{State: feed.Active, KeepsCachedPlan: true}}, time.Hour, 0},
			{"recovery", serving, time.Hour, 0},
		} {
			proxies.status.Store(&step.status)
			proxies.changed.Announce()
			<-time.After(step.lasts)
			synctest.Wait()
			if got := rejections.Swap(0); got != step.want {
				t.Errorf("%s: the queues were reset %d times, want %d", step.name, got, step.want)
			}
		}
	})
}

func TestConnectionsQueueThroughAnOrderlyStop(t *testing.T) {
	t.Parallel()

	for name, test := range map[string]struct {
		orderly bool
		// The last process exits after exit, and its drain deadline is timeout.
		exit, timeout time.Duration
		want          time.Duration
	}{
		"a quick stop":                      {true, 0, 30 * time.Second, stopGrace},
		"a short drain":                     {true, 20 * time.Second, 30 * time.Second, 20*time.Second + stopGrace},
		"a full drain":                      {true, 30 * time.Second, 30 * time.Second, 30*time.Second + stopGrace},
		"a process that hangs":              {true, time.Hour, 30 * time.Second, 30*time.Second + stopGrace},
		"a very long drain":                 {true, time.Hour, time.Hour, maxGrace},
		"a crash":                           {false, 0, 0, restartGrace},
		"a crash that stops an old process": {false, 30 * time.Second, 30 * time.Second, restartGrace},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				var proxies fakeProxies
				var o outage

				start := time.Now()
				proxies.stopped.Store(test.orderly)
				proxies.status.Store(&[]feed.ProxyStatus{
					{State: feed.Draining, Until: start.Add(test.timeout), Outlook: feed.Outlook{DeadlineCause: feed.DeadlineStop}},
				})

				exit := time.AfterFunc(test.exit, func() {
					proxies.status.Store(new([]feed.ProxyStatus))
					proxies.changed.Announce()
				})
				defer exit.Stop()

				if got := o.awaitsStart(&proxies); got != test.orderly {
					t.Errorf("captured listeners stay open: got %t, want %t", got, test.orderly)
				}

				ctx, rejected := context.WithCancel(t.Context())
				var first time.Duration

				o.whileUnserved(ctx, &proxies, func(_ time.Time, keepClients bool) {
					first = cmp.Or(first, time.Since(start))
					if !keepClients {
						rejected()
					}
				})

				if first != restartGrace {
					t.Errorf("other proxies were first reset after %s, want %s", first, restartGrace)
				}

				if got := time.Since(start); got != test.want {
					t.Errorf("clients were first reset after %s, want %s", got, test.want)
				}

				if o.awaitsStart(&proxies) {
					t.Error("captured listeners stay open after the grace period")
				}
			})
		})
	}
}

func TestQueuedConnectionsAreReset(t *testing.T) {
	t.Parallel()

	job, collector := spiffe.Service("t.mesh", "default", "job"), spiffe.Service("t.mesh", "default", "collector")
	clusters := []proxy.Cluster{
		{Name: "tcp", Service: collector, Protocol: catalog.ProtocolTCP},
		{Name: "http", Service: collector, Protocol: catalog.ProtocolHTTP},
	}

	for _, test := range []struct {
		name    string
		kind    proxy.ListenerKind
		cluster string
		want    []proxy.Loss
	}{
		{"tcp", proxy.ListenUpstream, "tcp", []proxy.Loss{{Source: job, Destination: collector, Reason: reasonProxyDown, Count: 1}}},
		{"gateway", proxy.ListenGateway, "", []proxy.Loss{{Source: job, Listener: "gateway", Reason: reasonProxyDown, Count: 1}}},
		{"http", proxy.ListenUpstream, "http", nil},
		{"mesh", proxy.ListenMesh, "", nil},
	} {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()

			var lost []proxy.Loss

			log := slog.New(slog.DiscardHandler)
			l := proxy.Listener{Name: test.name, Kind: test.kind, Address: "127.0.0.1:0", Source: job, Cluster: test.cluster}
			socket := check.Must(listen.Open(t.Context(), l))
			listener := check.Must(net.FileListener(socket))
			m := New(Config{
				Log: log, ID: "main", Feed: feed.NewServer(feed.ServerConfig{Log: log}),
				Lost: func(loss proxy.Loss) { lost = append(lost, loss) },
			})
			t.Cleanup(func() { _ = errors.Join(socket.Close(), listener.Close(), m.cfg.Feed.Close()) })

			m.state.Config = proxy.Config{Listeners: []proxy.Listener{l}, Clusters: clusters}
			check.NoError(t, m.cfg.Feed.SetSockets("main", map[string]*os.File{l.Name: socket}))

			for range 2 { // the socket keeps listening
				lost = nil
				c := check.Must(net.Dial("tcp", listener.Addr().String()))
				isProxy := test.kind == proxy.ListenMesh
				if !isProxy && m.resetQueues(t.Context(), true) > 0 {
					t.Fatal("a client was reset during the grace period")
				}
				check.Eventually(t, "the connection is reset", func() bool { return m.resetQueues(t.Context(), isProxy) > 0 })
				check.NoError(t, c.SetDeadline(time.Now().Add(check.Timeout)))
				if _, err := c.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
					t.Errorf("got %v, want a reset", err)
				}
				_ = c.Close()

				if !slices.Equal(lost, test.want) {
					t.Errorf("got losses %v, want %v", lost, test.want)
				}
			}
		})
	}
}
