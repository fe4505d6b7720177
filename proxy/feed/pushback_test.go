package feed_test

import (
	"log/slog"
	"net/netip"
	"testing"

	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestPushBackReachesTheAgent(t *testing.T) {
	s, path := newSigner(t), socketPath(t)
	want := feed.PushBack{Listener: "captured/web", Dialed: netip.MustParseAddrPort("[fd00::9]:80")}
	received := make(chan feed.PushBack, 1)

	a := startAgentWith(t, path, feed.ServerConfig{
		Log: slog.New(slog.DiscardHandler),
		PushBack: func(listener string, dialed netip.AddrPort) {
			received <- feed.PushBack{Listener: listener, Dialed: dialed}
		},
	})
	check.NoError(t, a.SetPlan("vm-a", s.plan(1, 0)))

	client, h, _ := startProxy(t, path, "")
	h.wait(t, "the first plan", at(1))
	client.PushBack(want.Listener, want.Dialed)
	check.Eventually(t, "the request arrives", func() bool { return len(received) > 0 })

	if got := <-received; got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestPushBackNeverBlocks(*testing.T) {
	client := feed.NewClient(feed.ClientConfig{Log: slog.New(slog.DiscardHandler)})

	for range 10_000 {
		client.PushBack("captured/web", netip.MustParseAddrPort("240.0.0.9:80"))
	}
}
