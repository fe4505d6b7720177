package timeline_test

import (
	"context"
	"log/slog"
	"math"
	"math/rand/v2"
	"os"
	"runtime"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/timeline"
)

func ofKind(t *timeline.Timeline, kind string) client.Timeline {
	return t.List(1, func(e *client.TimelineEvent) bool { return e.Kind == kind })
}

func TestListReturnsTheNewestInAnyOrderOfArrival(t *testing.T) {
	t.Parallel()

	const count = 200
	events, now := timeline.New("", slog.New(slog.DiscardHandler)), time.Now()

	// Each event is recorded twice, and its earlier time counts.
	for _, n := range rand.Perm(2 * count) {
		age := time.Duration(n%count)*time.Minute + time.Duration(n/count)*time.Hour
		events.Record(client.TimelineEvent{ID: strconv.Itoa(n % count), Kind: client.TimelineApply, Time: now.Add(-age)})
	}

	for _, limit := range []int{0, 1, 5, count - 1, math.MaxInt} {
		got := events.List(limit, func(*client.TimelineEvent) bool { return true })
		if got.Total != count || len(got.Events) != min(limit, count) {
			t.Fatalf("limit %d: got %d events of %d", limit, len(got.Events), got.Total)
		}
		for i, e := range got.Events {
			if e.ID != strconv.Itoa(i) {
				t.Fatalf("limit %d: event %d has the ID %s", limit, i, e.ID)
			}
		}
	}
}

func TestListCopiesOnlyWhatItReturns(t *testing.T) {
	allocated := func(count int) uint64 {
		events, now := timeline.New("", slog.New(slog.DiscardHandler)), time.Now()
		for i := range count {
			events.Record(client.TimelineEvent{Kind: client.TimelineApply, Time: now.Add(time.Duration(i-count) * time.Second)})
		}

		const runs = 100
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		for range runs {
			ofKind(events, client.TimelineApply)
		}
		runtime.ReadMemStats(&after)

		return (after.TotalAlloc - before.TotalAlloc) / runs
	}

	if few, many := allocated(300), allocated(3000); many > 2*few {
		t.Errorf("listing one event allocates %d bytes among 300, and %d among 3,000", few, many)
	}
}

func TestEventsOutliveFloodsAndServers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		path, log, began := t.TempDir()+"/events", slog.New(slog.DiscardHandler), time.Now()
		run := func(from, to *timeline.Timeline) {
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			defer cancel()
			_ = from.Run(ctx, func() map[string]timeline.Peer {
				return map[string]timeline.Peer{
					"hangs": func(ctx context.Context, _ []byte, _ func([]byte) error) error { <-ctx.Done(); return ctx.Err() },
					"works": func(_ context.Context, message []byte, reply func([]byte) error) error {
						answer, _ := to.Receive(message)
						return reply(answer)
					},
				}
			})
		}
		first, peer := timeline.New(path, log), timeline.New("", log)
		for _, ago := range []time.Duration{time.Minute, time.Hour, time.Second} {
			first.Record(client.TimelineEvent{ID: "same", Kind: client.TimelineApply, Time: began.Add(-ago)})
		}
		for i := range 3 * timeline.PerKind {
			first.Record(client.TimelineEvent{Kind: client.TimelineHealth, Time: began.Add(time.Duration(i) - time.Second)})
		}
		run(first, peer)
		data, _ := os.ReadFile(path)
		if err := os.WriteFile(path, append(data, `{"id":"torn`...), 0o600); err != nil {
			t.Fatal(err)
		}
		restarted, fresh := timeline.New(path, log), timeline.New("", log)
		run(restarted, fresh)
		for i, one := range []*timeline.Timeline{first, peer, restarted, fresh} {
			applied, flood := ofKind(one, client.TimelineApply), ofKind(one, client.TimelineHealth).Total
			if applied.Total != 1 || began.Sub(applied.Events[0].Time) != time.Hour || flood < timeline.PerKind || flood > 2*timeline.PerKind {
				t.Errorf("server %d: %+v, and %d of the flood", i, applied, flood)
			}
		}
		<-time.After(timeline.Kept)
		if got := ofKind(first, client.TimelineApply); got.Total > 0 {
			t.Errorf("too old: %+v", got)
		}
	})
}

func TestEventsOfAQuietNamespaceAreKept(t *testing.T) {
	t.Parallel()
	events, began := timeline.New("", slog.New(slog.DiscardHandler)), time.Now().Add(-time.Hour)
	events.Record(client.TimelineEvent{Kind: client.TimelineHealth, Service: "quiet/api", Time: began})
	for range 3 * timeline.PerKind {
		events.Record(client.TimelineEvent{Kind: client.TimelineHealth, Service: "busy/api"})
	}
	events.Record(client.TimelineEvent{Kind: client.TimelineHealth, Service: "quiet/db", Time: began}) // late, from another server
	if got := events.List(10, func(e *client.TimelineEvent) bool { return e.Service != "busy/api" }); got.Total != 2 {
		t.Errorf("kept %+v", got)
	}
}

// The alert analyzer reads thousands of events several times a second, and keeps them between scans.
func TestMatchingSharesEvents(t *testing.T) {
	t.Parallel()

	events, now := timeline.New("", slog.New(slog.DiscardHandler)), time.Now()
	events.Record(client.TimelineEvent{ID: "new", Kind: client.TimelineApply, Time: now})
	events.Record(client.TimelineEvent{ID: "old", Kind: client.TimelineApply, Time: now.Add(-time.Minute)})
	events.Record(client.TimelineEvent{ID: "other", Kind: client.TimelineHealth, Time: now})

	applied := func(e *client.TimelineEvent) bool { return e.Kind == client.TimelineApply }

	got := events.Matching(applied)
	if len(got) != 2 || got[0].ID != "new" || got[1].ID != "old" {
		t.Fatalf("got %v, want the events new and old", got)
	}
	if events.Matching(applied)[0] != got[0] {
		t.Error("the events are copies")
	}
}
