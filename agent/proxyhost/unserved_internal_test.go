package proxyhost

import (
	"errors"
	"log/slog"
	"net"
	"os"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/listen"
	"github.com/meshd/meshd/tests/testutil/check"
)

// fakeProxies is a stand-in for the feed server.
type fakeProxies struct {
	status  atomic.Pointer[[]feed.ProxyStatus]
	changed changes.Signal
}

func (f *fakeProxies) Status() []feed.ProxyStatus { return *f.status.Load() }
func (f *fakeProxies) Changed() <-chan struct{}   { return f.changed.Next() }

func TestConnectionsQueueOnlyForTheGracePeriod(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var proxies fakeProxies
		var rejections atomic.Int32
		proxies.status.Store(new([]feed.ProxyStatus))
		go whileUnserved(t.Context(), &proxies, func(time.Time) { rejections.Add(1) })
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

func TestQueuedConnectionsAreReset(t *testing.T) {
	t.Parallel()
	log := slog.New(slog.DiscardHandler)
	l := proxy.Listener{Name: "upstream", Kind: proxy.ListenUpstream, Address: "127.0.0.1:0"}
	socket := check.Must(listen.Open(t.Context(), l))
	listener := check.Must(listen.Listener(socket))
	m := New(Config{Log: log, ID: "main", Feed: feed.NewServer(feed.ServerConfig{Log: log})})
	t.Cleanup(func() { _ = errors.Join(socket.Close(), listener.Close(), m.cfg.Feed.Close()) })
	m.state.Config.Listeners = []proxy.Listener{l}
	check.NoError(t, m.cfg.Feed.SetSockets("main", map[string]*os.File{l.Name: socket}))
	for range 2 { // the socket keeps listening
		c := check.Must(net.Dial("tcp", listener.Addr().String()))
		check.Eventually(t, "the connection is reset", func() bool { return m.resetQueues(t.Context()) > 0 })
		check.NoError(t, c.SetDeadline(time.Now().Add(check.Timeout)))
		if _, err := c.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
			t.Errorf("got %v, want a reset", err)
		}
		_ = c.Close()
	}
}
