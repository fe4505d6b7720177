package feed_test

import (
	"log/slog"
	"net/netip"
	"testing"

	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestPushBackReachesOnlyAgentsThatSupportIt(t *testing.T) {
	s, path := newSigner(t), socketPath(t)
	want := feed.PushBack{Listener: "captured/web", Dialed: netip.MustParseAddrPort("[fd00::9]:80")}
	received := make(chan feed.PushBack, 1)

	current := startAgentWith(t, path, feed.ServerConfig{
		Log: slog.New(slog.DiscardHandler),
		PushBack: func(listener string, dialed netip.AddrPort) {
			received <- feed.PushBack{Listener: listener, Dialed: dialed}
		},
	})
	check.NoError(t, current.SetPlan("vm-a", s.plan(1, 0)))

	client, h, _ := startProxy(t, path, "")
	h.wait(t, "the first plan", at(1))
	client.PushBack(want.Listener, want.Dialed)
	check.Eventually(t, "the request arrives", func() bool { return len(received) > 0 })

	if got := <-received; got != want {
		t.Errorf("got %v, want %v", got, want)
	}

	// Like an older agent, this one would end the session if it received a request.
	current.stop()

	older := startAgent(t, path)
	attached := older.waitStatus(t, "the proxy attaches", func(status []feed.ProxyStatus) bool { return len(status) == 1 })

	for revision := uint64(2); revision < 20; revision++ {
		client.PushBack(want.Listener, want.Dialed)
		check.NoError(t, older.SetPlan("vm-a", s.plan(revision, 0)))

		status := older.waitStatus(t, "the plan is applied", func(status []feed.ProxyStatus) bool {
			return len(status) == 1 && status[0].Applied.Revision == revision
		})
		if !status[0].Since.Equal(attached[0].Since) {
			t.Fatal("the agent ended the session")
		}
	}
}

func TestPushBackNeverBlocks(*testing.T) {
	client := feed.NewClient(feed.ClientConfig{Log: slog.New(slog.DiscardHandler)})

	for range 10_000 {
		client.PushBack("captured/web", netip.MustParseAddrPort("240.0.0.9:80"))
	}
}
