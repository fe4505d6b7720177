package alert

import (
	"context"
	"log/slog"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

func TestManyHostsAreAskedLessOften(t *testing.T) {
	for hosts, want := range map[int]time.Duration{100: time.Second, 1000: 10 * time.Second, 10_000: 15 * time.Second} {
		if got := cacheTime(hosts); got != want {
			t.Errorf("%d hosts are asked every %s, want %s", hosts, got, want)
		}
	}
}

func TestSilenceIsNoHealth(t *testing.T) {
	for _, c := range []struct {
		hosts int
		late  bool
		err   error
		want  int
	}{{1, true, nil, 0}, {10, false, nil, 0}, {10, true, nil, 1}, {0, false, context.DeadlineExceeded, 1}} {
		v := survey{edges: rpc.Recalled{Failed: map[string]string{}, Late: map[string]bool{}}, err: c.err}
		for i := range c.hosts {
			v.edges.Failed[strconv.Itoa(i)] = "failed"
			if c.late {
				v.edges.Late[strconv.Itoa(i)] = true
			}
		}
		if got := v.gaps(); len(got) != c.want {
			t.Errorf("%+v: %v", c, got)
		}
	}
}

// countingHosts counts the queries for the details of calls.
type countingHosts struct {
	traffic bool
	details atomic.Int32
}

func (h *countingHosts) Scan(_ context.Context, q tally.Question, each func(*tally.Key, *tally.Value)) (rpc.Recalled, error) {
	if h.traffic {
		each(&tally.Key{Time: q.Since.Unix()}, &tally.Value{})
	}

	return rpc.Recalled{}, nil
}

func (h *countingHosts) Recall(context.Context, tally.Question) (rpc.Recalled, error) {
	h.details.Add(1)

	return rpc.Recalled{}, nil
}

func (h *countingHosts) Ask(_ context.Context, q flow.Query, _ func(flow.Answer) error) error {
	if q.Failed {
		h.details.Add(1)
	}

	return nil
}

func TestDetailsAreFetchedWithTheFirstTraffic(t *testing.T) {
	var v surveyor
	empty := state.New(store.NewMemory(), slog.New(slog.DiscardHandler)).Snapshot()

	for i, step := range []struct {
		traffic bool
		want    int32
	}{{false, 3}, {false, 0}, {true, 3}, {true, 3}} {
		hosts := &countingHosts{traffic: step.traffic}
		v.survey(t.Context(), hosts, empty, time.Now())

		if got := hosts.details.Load(); got != step.want {
			t.Errorf("survey %d sent %d queries for details, want %d", i, got, step.want)
		}
	}
}
