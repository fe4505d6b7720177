package incident_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/incident"
	"github.com/meshd/meshd/server/internal/journal"
	"github.com/meshd/meshd/server/internal/lifecycle"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	scanInterval = 10 * time.Second
	holdTime     = 30 * time.Second
)

// A server has a log, and the states of its current term.
type server struct {
	*incident.Log
	path   string
	term   lifecycle.Term
	hold   time.Duration
	states lifecycle.Table
}

func newServer(t *testing.T) *server {
	t.Helper()

	return start(t, filepath.Join(t.TempDir(), "incidents.jsonl"))
}

func start(t *testing.T, path string) *server {
	t.Helper()

	log := incident.NewLog(path, nil, slog.New(slog.DiscardHandler))
	log.Journal.Load(t.Context())

	s := &server{Log: log, path: path, hold: holdTime}
	s.takeOver(true)

	return s
}

func (s *server) takeOver(leader bool) {
	s.term, s.states = lifecycle.Term{Started: time.Now(), Leader: leader}, s.States(time.Now())
}

// observe reports the same alerts in every scan for a while.
func (s *server) observe(duration time.Duration, alerts ...client.Alert) {
	seen := map[string]lifecycle.Observation{}
	for _, a := range alerts {
		seen[a.ID] = lifecycle.Observation{Evidence: lifecycle.Bad, Alert: a}
	}

	for range duration / scanInterval {
		scan := s.states.Step(seen, s.term.Blind(time.Now()), s.hold, time.Now())
		s.Record(scan, s.term.Leader, &incident.Marks{})
		s.states = scan.States

		time.Sleep(scanInterval)
	}
}

func (s *server) view(namespaces ...string) *incident.View {
	return s.View(&incident.Marks{}, func(a client.Alert) bool {
		return len(namespaces) == 0 || fair.Namespace(a.Service) == namespaces[0]
	})
}

// summary describes each incident as "CAUSE START-END +SYMPTOM START-END", in seconds since the start of the fake clock.
func (s *server) summary(namespaces ...string) (lines []string) {
	period := func(start, end time.Time) string {
		epoch := time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC)
		if end.IsZero() {
			return fmt.Sprintf(" %.0f-", start.Sub(epoch).Seconds())
		}

		return fmt.Sprintf(" %.0f-%.0f", start.Sub(epoch).Seconds(), end.Sub(epoch).Seconds())
	}

	for _, one := range s.view(namespaces...).Incidents() {
		line := one.Cause.ID + period(one.Start, one.End)
		for _, symptom := range one.Symptoms {
			line += " +" + symptom.ID + period(symptom.Since, symptom.End)
		}
		lines = append(lines, line)
	}

	return lines
}

func (s *server) expect(t *testing.T, want ...string) {
	t.Helper()

	if diff := cmp.Diff(want, s.summary()); diff != "" {
		t.Errorf("incidents (-want +got):\n%s", diff)
	}
}

// replicate runs a journal for one round, which saves it and sends it to the others. It returns the number of bytes that they received.
func replicate(t *testing.T, from *journal.Journal, to ...*journal.Journal) (received int) {
	t.Helper()

	ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
	defer cancel()

	sizes := make([]int, len(to))
	peers := map[string]journal.Peer{}
	for i, other := range to {
		peers[fmt.Sprint(i)] = func(_ context.Context, message []byte, reply func([]byte) error) error {
			sizes[i] += len(message)

			return reply(check.Must(other.Receive(message)))
		}
	}
	from.Run(ctx, func() map[string]journal.Peer { return peers })

	for _, size := range sizes {
		received += size
	}

	return received
}

func failing(service string) client.Alert {
	return client.Alert{ID: service, Code: "errors", Severity: client.FactFail, Service: service, Summary: service + " fails"}
}

func symptomOf(cause client.Alert, service string) client.Alert {
	symptom := failing(service)
	symptom.CausedBy, symptom.Path = cause.ID, cause.Service+" → "+service

	return symptom
}

func TestOccurrences(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, db := newServer(t), failing("a/db")

		s.observe(30*time.Second, db)
		s.expect(t, "a/db 0-")

		s.observe(30 * time.Second)
		s.expect(t, "a/db 0-20")

		mild := db
		mild.Severity, mild.Summary = client.FactWarn, "almost fine"
		s.observe(20*time.Second, mild)
		s.observe(2 * time.Minute)
		s.expect(t, "a/db 0-70")

		if got := s.view().Incidents()[0]; got.Severity != client.FactFail || got.Cause.Summary != db.Summary {
			t.Errorf("the incident isn't described at its worst: %+v", got)
		}

		s.observe(20*time.Second, db)
		s.expect(t, "a/db 200-", "a/db 0-70")

		s.observe(scanInterval)
		time.Sleep(incident.Retention)
		s.expect(t)
	})
}

func TestHoldTimeIsIndependentOfReopening(t *testing.T) {
	for _, test := range []struct {
		holdTime, absent time.Duration
		restarts         bool
	}{
		{30 * time.Second, 10 * time.Second, false},
		{30 * time.Second, 40 * time.Second, true},
		{10 * time.Minute, 5 * time.Minute, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			s, db, started := newServer(t), failing("a/db"), time.Now()
			s.hold = test.holdTime

			s.observe(scanInterval, db)
			s.observe(test.absent)
			s.observe(scanInterval, db)

			if got := s.States(time.Now())[db.ID]; got.Steady.After(started) != test.restarts || !got.Active {
				t.Errorf("%+v: got %+v", test, got)
			}
		})
	}
}

func TestSymptomsAreGroupedPerReader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, db := newServer(t), failing("a/db")

		s.observe(10*time.Second, failing("b/web")) // before its cause is known
		s.observe(30*time.Second, db, symptomOf(db, "b/web"))
		s.expect(t, "a/db 0- +b/web 0-")

		hidden := s.view("b").Incidents()
		if len(hidden) != 1 || strings.Contains(fmt.Sprintf("%+v", hidden), "a/db") {
			t.Errorf("a team that can't read the cause sees %+v", hidden)
		}
		if diff := cmp.Diff([]string{"a/db 10-"}, s.summary("a")); diff != "" {
			t.Errorf("a hidden symptom shows (-want +got):\n%s", diff)
		}

		whole := s.view().Incidents()[0]
		if _, found, ok := s.view().Find(hidden[0].ID); !ok || found.ID != whole.ID {
			t.Errorf("the symptom's ID leads to %+v", found)
		}
		if _, found, ok := s.view("b").Find(whole.ID); ok {
			t.Errorf("the hidden cause's ID leads to %+v", found)
		}

		// The symptom outlasts its cause, and becomes an incident of its own.
		s.observe(20*time.Second, failing("b/web"))
		s.expect(t, "b/web 0-", "a/db 0-40 +b/web 0-40")
	})
}

func TestIndependentRecordsMerge(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first, second, third := newServer(t), newServer(t), newServer(t)
		db := failing("a/db")

		mild := db
		mild.Severity = client.FactWarn

		first.observe(20*time.Second, db)
		second.observe(20*time.Second, mild, symptomOf(db, "a/web"))
		third.observe(20*time.Second, mild)
		third.observe(10 * time.Second)

		laterID := second.view().Incidents()[0].ID

		replicate(t, third.Journal, second.Journal)
		replicate(t, first.Journal, third.Journal)
		replicate(t, second.Journal, first.Journal, third.Journal)
		replicate(t, third.Journal, first.Journal, second.Journal)

		want := first.view().Incidents()
		for _, s := range []*server{first, second, third} {
			s.expect(t, "a/db 0- +a/web 20-")

			if diff := cmp.Diff(want, s.view().Incidents()); diff != "" {
				t.Errorf("servers disagree:\n%s", diff)
			}
			if cause, _, ok := s.view().Find(laterID); !ok || cause.Severity != client.FactFail || cause.End.Sub(cause.Since) != 50*time.Second {
				t.Errorf("the ID from before the merge leads to %+v", cause)
			}
		}
	})
}

func TestStaleCopyReopensNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		leader, stale, db := newServer(t), newServer(t), failing("a/db")

		leader.observe(20*time.Second, db)
		replicate(t, leader.Journal, stale.Journal)
		leader.observe(100 * time.Second)
		leader.observe(20*time.Second, db)
		leader.observe(10 * time.Second)

		replicate(t, stale.Journal, leader.Journal)
		replicate(t, leader.Journal, stale.Journal)

		leader.expect(t, "a/db 120-130", "a/db 0-10")
		stale.expect(t, "a/db 120-130", "a/db 0-10")
	})
}

func TestRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, db := newServer(t), failing("a/db")

		s.observe(20*time.Second, db, failing("a/web"))
		replicate(t, s.Journal)

		saved := check.Must(os.ReadFile(s.path))
		check.NoError(t, os.WriteFile(s.path, append(saved, "{}\n"+`{"alert":{"id":"torn`...), 0o600))
		time.Sleep(time.Hour)

		// The first scan is incomplete, and ends nothing.
		s = start(t, s.path)
		s.observe(10 * time.Second)
		if got := s.view().Incidents(); len(got) != 2 || !got[0].End.IsZero() || !got[1].End.IsZero() {
			t.Fatalf("after the restart: %+v", got)
		}

		s.observe(20*time.Second, db)
		replicate(t, s.Journal)

		start(t, s.path).expect(t, "a/db 0-", "a/web 0-300")
	})
}

// A server that runs 0.4.0 drops the state from a record, and then forwards it.
func TestRecordWithoutState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		leader, successor, db := newServer(t), newServer(t), failing("a/db")
		leader.observe(30*time.Second, db)

		complete := string(leader.Journal.Export())
		stripped := []byte(strings.ReplaceAll(complete, `"state":`, `"unknown":`))

		check.Must(leader.Journal.Receive(stripped))
		if got := string(leader.Journal.Export()); got != complete {
			t.Errorf("the forwarded copy replaced the record: %s", got)
		}

		check.Must(successor.Journal.Receive(stripped))
		successor.takeOver(true)
		successor.observe(scanInterval, db)

		if got := successor.states[db.ID]; got.Phase != lifecycle.Firing {
			t.Errorf("the hold time started over: %+v", got)
		}
	})
}

func TestDeputyEndsNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer(t)
		s.observe(10*time.Second, failing("a/db"))

		s.takeOver(false)
		s.observe(20*time.Minute, client.Alert{ID: "no_leader", Severity: client.FactFail})
		s.expect(t, "no_leader 10-", "a/db 0-")

		s.takeOver(true)
		s.observe(20*time.Second, failing("a/db"))
		s.expect(t, "a/db 0-", "no_leader 10-1210")
	})
}

func TestOlderServerGetsNoRecords(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer(t)
		s.observe(10*time.Second, failing("a/db"))

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		var messages []string
		s.Journal.Run(ctx, func() map[string]journal.Peer {
			return map[string]journal.Peer{"older": func(_ context.Context, message []byte, _ func([]byte) error) error {
				messages = append(messages, string(message))

				return errors.New("unknown query")
			}}
		})

		if len(messages) == 0 || len(messages) > 32 || strings.Contains(fmt.Sprint(messages), "a/db") {
			t.Errorf("in a minute, the older server got %q", messages)
		}
	})
}

func TestFloodsAreBoundedAndFair(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, peer := newServer(t), newServer(t)
		s.observe(10*time.Second, failing("quiet/past"))

		var flood []client.Alert
		for round := range 4 {
			flood = nil
			for i := range incident.MaxOpen + 500 {
				flood = append(flood, failing(fmt.Sprintf("busy/s%d-%d", round, i)))
			}

			s.observe(10 * time.Second)
			s.observe(10*time.Second, flood...)

			if round == 0 {
				s.observe(10 * time.Second)
				replicate(t, s.Journal, peer.Journal)
			}
		}
		s.observe(10*time.Second, append(flood, failing("quiet/late-1"), failing("quiet/late-2"))...)

		open, resolved := 0, 0
		for _, one := range s.view().Incidents() {
			if one.End.IsZero() {
				open++
			} else {
				resolved++
			}
		}

		if open != incident.MaxOpen+2 || resolved < incident.MaxResolved || resolved > incident.MaxResolved+incident.PruneEvery {
			t.Errorf("%d incidents are open, and %d resolved", open, resolved)
		}
		if got := s.summary("quiet"); len(got) != 3 {
			t.Errorf("the quiet team has %q", got)
		}

		replicate(t, peer.Journal, s.Journal)
		if got := len(s.view().Incidents()); got != open+resolved {
			t.Errorf("another server's copy brought back %d evicted incidents", got-open-resolved)
		}
	})
}

func TestOneAlertHasBoundedHistory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer(t)
		for range incident.MaxOccurrences + 10 {
			s.observe(10*time.Second, failing("a/db"))
			s.observe(90 * time.Second)
		}

		if got := s.summary(); len(got) != incident.MaxOccurrences || got[len(got)-1] != "a/db 1000-1000" {
			t.Errorf("%d incidents are kept, back to %s", len(got), got[len(got)-1])
		}
	})
}

func TestUnchangedAlertIsRarelyRewritten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer(t)

		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()

		go s.Journal.Run(ctx, func() map[string]journal.Peer { return nil })
		s.observe(time.Hour, failing("a/db"))
		synctest.Wait()

		if got := strings.Count(string(check.Must(os.ReadFile(s.path))), "\n"); got != 13 {
			t.Errorf("the record was written %d times in an hour, want 13: when it starts, when it fires, and every five minutes", got)
		}
	})
}

func TestHandovers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		open := func(name string) *incident.Handovers {
			h := incident.NewHandovers(filepath.Join(dir, name), name, slog.New(slog.DiscardHandler))
			h.Journal.Load(t.Context())

			return h
		}

		deputy, leader := open("deputy"), open("leader")
		if sent := replicate(t, deputy.Journal, leader.Journal); sent > 0 {
			t.Errorf("an empty journal sent %d bytes", sent)
		}

		deputy.Put("pager", []client.Alert{failing("a/db")})
		replicate(t, deputy.Journal)

		deputy = open("deputy")
		replicate(t, deputy.Journal, leader.Journal)

		// The deputy sends another alert while the leader takes the first.
		deputy.Put("pager", []client.Alert{failing("a/db"), failing("a/web")})
		time.Sleep(time.Second)

		for _, want := range []int{1, 2, 0} {
			if got := leader.Take("pager"); len(got) != want || len(leader.Take("chat")) > 0 {
				t.Errorf("the leader took %v, want %d alerts", got, want)
			}

			replicate(t, leader.Journal, deputy.Journal)
			replicate(t, deputy.Journal, leader.Journal)
		}

		if got := open("deputy").Peek("pager"); len(got) > 0 {
			t.Errorf("after a restart, the deputy still has %v", got)
		}
	})
}

func FuzzReceive(f *testing.F) {
	f.Add(`{"events":[{"alert":{"id":"a"},"first":"2099-01-01T00:00:00Z","last":"2099-01-01T00:00:00Z","cause":"x-1","former":[{"id":"-"}]}]}`)
	f.Add(`{"events":[{"receiver":"r","server":"s","at":"2099-01-01T00:00:00Z","alerts":[{}]},null]}`)

	f.Fuzz(func(_ *testing.T, message string) {
		log := slog.New(slog.DiscardHandler)

		s := &server{Log: incident.NewLog("", nil, log)}
		_, _ = s.Journal.Receive([]byte(message))
		s.summary()

		handovers := incident.NewHandovers("", "s", log)
		_, _ = handovers.Journal.Receive([]byte(message))
		handovers.Take("r")
	})
}
