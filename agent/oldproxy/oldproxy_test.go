package oldproxy_test

import (
	"encoding/json"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/oldproxy"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy/feed"
)

// host has proxy processes, and records the PIDs in each report.
type host struct {
	changed changes.Signal

	mu        sync.Mutex
	processes []feed.ProxyStatus
	reports   [][]int
}

func (h *host) Status() []feed.ProxyStatus {
	h.mu.Lock()
	defer h.mu.Unlock()

	return slices.Clone(h.processes)
}

func (h *host) Changed() <-chan struct{} { return h.changed.Next() }

func (*host) CloseOld(string, time.Duration, string) []feed.ProxyStatus { return nil }

func (h *host) report(data []byte) {
	h.mu.Lock()
	defer h.mu.Unlock()

	var all []catalog.OldProxy
	_ = json.Unmarshal(data, &all) // the test compares the result

	pids := []int{}
	for _, p := range all {
		pids = append(pids, p.PID)
	}
	h.reports = append(h.reports, pids)
}

// run runs the processes for a while on the fake clock.
func (h *host) run(d time.Duration, processes ...feed.ProxyStatus) {
	h.mu.Lock()
	h.processes = processes
	h.mu.Unlock()

	h.changed.Announce()
	time.Sleep(d)
	synctest.Wait()
}

func TestReportsChangeOnlyWithProcesses(t *testing.T) {
	t.Parallel()

	process := func(pid int, state feed.State, level, open int) feed.ProxyStatus {
		return feed.ProxyStatus{PID: pid, State: state, Version: "v2", FeatureLevel: level, Open: open}
	}

	synctest.Test(t, func(t *testing.T) {
		const level = catalog.FeatureLevel

		h := &host{}
		tracker := oldproxy.New(oldproxy.Config{Log: slog.New(slog.DiscardHandler), Version: "v2", Proxies: h, Report: h.report})
		go func() { _ = tracker.Run(t.Context()) }()

		h.run(time.Second) // no process has attached yet, which must not clear the last agent's report
		h.run(time.Minute, process(1, feed.Active, level-1, 5))

		active := process(2, feed.Active, level, 0)
		for open := 5; open > 0; open-- {
			h.run(time.Minute, process(1, feed.Draining, level-1, open), active)
		}
		h.run(time.Second, active)

		h.run(time.Second, process(2, feed.Draining, level, 1), process(3, feed.Active, level, 0)) // a quick restart
		h.run(time.Minute, process(3, feed.Active, level, 0))
		h.run(time.Minute, process(3, feed.Draining, level, 1), process(4, feed.Active, level, 0))

		h.mu.Lock()
		defer h.mu.Unlock()

		if diff := cmp.Diff([][]int{{1}, {1}, {}, {3}}, h.reports); diff != "" {
			t.Errorf("reports (-want +got):\n%s", diff)
		}
	})
}
