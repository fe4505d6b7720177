package feed_test

import (
	"log/slog"
	"net"
	"sync/atomic"
	"testing"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestLossesReachTheAgentOnce(t *testing.T) {
	path := socketPath(t)
	loss := proxy.Loss{
		Source: spiffe.Service(trustDomain, "default", "job"), Destination: spiffe.Service(trustDomain, "default", "collector"),
		Reason: "connect-failed", Count: 1,
	}

	client, _, stop := startProxy(t, path, "")
	client.ReportLoss(loss)
	client.ReportLoss(loss)

	var total, hangUps atomic.Int64

	a := startAgentWith(t, path, feed.ServerConfig{
		Log:    slog.New(slog.DiscardHandler),
		HungUp: func(feed.ProxyStatus) { hangUps.Add(1) },
		Lost: func(got proxy.Loss) {
			total.Add(int64(got.Count))

			if got.Count = loss.Count; got != loss {
				t.Errorf("got %v, want %v", got, loss)
			}
		},
	})
	check.Eventually(t, "the losses from before the agent's start arrive", func() bool { return total.Load() == 2 })

	client.ReportLoss(loss)
	stop()
	a.waitStatus(t, "the process is gone", func(s []feed.ProxyStatus) bool { return len(s) == 0 })

	if total.Load() != 3 || hangUps.Load() != 0 {
		t.Errorf("after a loss just before the exit, got %d losses and %d hang-ups, want 3 and 0", total.Load(), hangUps.Load())
	}
}

func TestAnExitWithoutAByeIsReported(t *testing.T) {
	hungUp := make(chan feed.ProxyStatus, 1)
	a := startAgentWith(t, socketPath(t), feed.ServerConfig{
		Log: slog.New(slog.DiscardHandler), HungUp: func(p feed.ProxyStatus) { hungUp <- p },
	})

	conn := check.Must(net.Dial("unix", a.path))
	hello := feed.Hello{Proxy: "vm-a", Session: "crashing", State: feed.Active, FeatureLevel: catalog.FeatureLevel}
	check.Must(conn.Write(check.Must(feed.AppendFrame(nil, feed.Frame{Hello: &hello}))))
	a.waitStatus(t, "the process attaches", func(s []feed.ProxyStatus) bool { return len(s) == 1 })
	check.NoError(t, conn.Close())
	check.Eventually(t, "the hang-up is reported", func() bool { return len(hungUp) > 0 })

	if got := <-hungUp; got.Session != hello.Session || a.Stopped() {
		t.Errorf("got session %q and stopped %t, want a crash of %q", got.Session, a.Stopped(), hello.Session)
	}
}

func TestOnlyTheActiveProcessStopsTheProxy(t *testing.T) {
	a := startAgent(t, socketPath(t))
	check.NoError(t, a.SetPlan("vm-a", newSigner(t).plan(1, 0)))

	// drain starts a process, and waits until the agent has seen each of its states.
	drain := func(causes ...feed.DeadlineCause) {
		client, _, stop := startProxy(t, a.path, "")
		a.waitStatus(t, "the process serves", func(s []feed.ProxyStatus) bool { return len(s) == 1 && s[0].Current })

		if a.Stopped() {
			t.Error("a serving proxy counts as stopped")
		}

		for _, cause := range causes {
			client.Report(feed.SetTo{To: feed.Draining, Outlook: feed.Outlook{DeadlineCause: cause}})
			a.waitStatus(t, "the process drains", func(s []feed.ProxyStatus) bool { return s[0].DeadlineCause == cause })
		}

		stop()
		a.waitStatus(t, "the process is gone", func(s []feed.ProxyStatus) bool { return len(s) == 0 })
	}

	drain(feed.DeadlineStop)

	if !a.Stopped() {
		t.Error("the active process's stop was missed")
	}

	drain(feed.DeadlineTimeout, feed.DeadlineStop)

	if a.Stopped() {
		t.Error("an old process's stop counts as the proxy's")
	}
}
