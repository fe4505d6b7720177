package problems

import (
	"context"
	"log/slog"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/agent/telemetry"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/flow"
)

func TestWatchdog(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		for _, took := range []time.Duration{stuckAge / 2, 2 * stuckAge} {
			told := false
			done := startWatchdog(func() { told = true })
			time.Sleep(took)
			done()
			time.Sleep(stuckAge)
			if told != (took > stuckAge) {
				t.Errorf("after %s: told is %t", took, told)
			}
		}
	})
}

// frozenProxy answers no query until it is closed.
type frozenProxy chan struct{}

func (frozenProxy) Apply(context.Context, feed.Update) (feed.Result, error) {
	return feed.Result{}, nil
}

func (p frozenProxy) Watch(ctx context.Context, _ flow.Query, _ func(flow.Answer) error) error {
	select {
	case <-p:
	case <-ctx.Done():
	}
	return nil
}

func TestSilentProxy(t *testing.T) {
	t.Parallel()
	log, path, frozen := slog.New(slog.DiscardHandler), filepath.Join(t.TempDir(), "p"), make(frozenProxy)
	server := feed.NewServer(feed.ServerConfig{Log: log, AllowUID: func(uint32) bool { return true }})
	queries, err := telemetry.New(telemetry.Config{Proxies: server, Collector: prometheus.NewRegistry()})
	if err != nil {
		t.Fatal(err)
	}
	r := New(Config{Proxies: server, Ask: queries.Ask})
	listener, err := system.Listen(t.Context(), path, -1)
	if err != nil {
		t.Fatal(err)
	}
	client := feed.NewClient(feed.ClientConfig{Socket: path, Proxy: "p", Log: log, Watcher: frozen})
	attached := server.Changed()
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() { _ = server.Run(t.Context(), listener) })
	running.Go(func() { _ = client.Run(t.Context(), frozen) })
	<-attached
	problems := func() (all List) {
		r.findUnreachable(t.Context())
		r.addSilentProxy(&all)
		return all
	}
	silent := problems()
	close(frozen)
	if thawed := problems(); len(silent) != 1 || len(thawed) != 0 {
		t.Errorf("silent: %v; thawed: %v", silent, thawed)
	}
}

func TestProxyOfAnotherUser(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		server := feed.NewServer(feed.ServerConfig{Log: slog.New(slog.DiscardHandler)})
		r := New(Config{Proxies: server})
		problems := func() (all List) {
			r.addRejectedProxy(&all)
			return all
		}
		if server.Admits(0); len(problems()) != 0 {
			t.Errorf("after root: %v", problems())
		}
		server.Admits(987654)
		if all := problems(); len(all) != 1 || !strings.Contains(all[0].Text, "user 987654") {
			t.Errorf("after a stranger: %v", all)
		}
		time.Sleep(time.Minute)
		if all := problems(); len(all) != 0 {
			t.Errorf("when it has given up: %v", all)
		}
	})
}

func TestWhoseListener(t *testing.T) {
	t.Parallel()
	for name, want := range map[string][2]string{
		"upstream/default/web/default/api/9191": {"default/web", "an upstream"},
		"gateway/shop/edge/443":                 {"shop/edge", "an ingress gateway"},
		"forward/default/web/3128":              {"default/web", "a forward proxy"},
		"gateway/web>gateway/api/x":             {"", "an ingress gateway"},
		"default/web>default/api:default":       {},
	} {
		if got := [2]string{sourceOf(name), purposeOf(name)}; got != want {
			t.Errorf("%s: %q, want %q", name, got, want)
		}
	}
}

func TestTakenPortStaysReported(t *testing.T) {
	t.Parallel()
	var ages problemAges
	for second, cause := range []string{"in use", "in use", "in use", "in use", "held by nginx", "held by nginx"} {
		var found List
		found.Add(catalog.ProblemUpstreamPort, "listen-failed", catalog.SeverityError, "",
			"cannot listen on :80 for an ingress gateway: %s", cause)
		found.Add(catalog.ProblemPlan, "proxy-stuck", catalog.SeverityError, "",
			"mesh-proxy is not applying new configurations: it is stuck at revision %d", second)
		got := ages.lasting(found, time.Unix(int64(second), 0))
		if old := time.Duration(second)*time.Second >= problemAge; old && (len(got) != 1 || got[0] != found[0]) || !old && len(got) > 0 {
			t.Errorf("after %d s: %v", second, got)
		}
	}
}

func TestGrowingLossStaysReported(t *testing.T) {
	t.Parallel()

	var ages problemAges

	for second := range 6 {
		var found List
		found.Add(catalog.ProblemDataLost, "undelivered", catalog.SeverityWarning, "default/job", "%d connections were lost", second)

		got := ages.lasting(found, time.Unix(int64(second), 0))
		if want := time.Duration(second)*time.Second >= problemAge; want != (len(got) == 1) {
			t.Errorf("after %d s: %v", second, got)
		}
	}
}
