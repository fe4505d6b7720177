package view

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/tests/testutil/check"
)

var (
	plainTopic  = Topic{Kind: "upstream", Name: "default/api"}
	rolesTopic  = Topic{Kind: "upstream", Name: "default/db"}
	accessTopic = Topic{Kind: "intentions", Name: "default/web"}
)

// savingView is a View that saves its changes, inside a synctest bubble.
type savingView struct {
	*View
	t    *testing.T
	stop func()
}

func newSavingView(t *testing.T) savingView {
	t.Helper()

	dir, err := statedir.Open(t.TempDir() + "/agent")
	check.NoError(t, err)

	ctx, stop := context.WithCancel(t.Context())
	v := savingView{New(Config{Log: slog.New(slog.DiscardHandler), Dir: dir}), t, stop}
	v.set(NewSnapshot(catalog.Position{Generation: "g", Revision: 1}, Edits{
		plainTopic: {"instance/a/x": []byte("0")}, rolesTopic: {"roles": []byte("[]")}, accessTopic: {}, CA(): {}, Listed(): {},
	}), true, time.Now())

	go v.keep(ctx)

	synctest.Wait()
	t.Cleanup(synctest.Wait)

	return v
}

func (v savingView) change(topic Topic, key, value string) {
	next := v.Reported().With(Edits{topic: {key: []byte(value)}})
	next.position.Revision++

	v.set(next, true, time.Time{})
	synctest.Wait()
}

func (v savingView) file(name string) []byte {
	data, _ := os.ReadFile(v.cfg.Dir.Path(name)) // a missing file is empty
	return data
}

// expectAfterCrash checks the value of an item that a new process would load.
func (v savingView) expectAfterCrash(topic Topic, key, want string) {
	v.t.Helper()

	restarted := New(v.cfg)
	check.NoError(v.t, restarted.Load())

	got, exists := restarted.Snapshot().Get(topic, key)
	if string(got) != want || exists != (want != "") {
		v.t.Errorf("%s is %q after a crash, want %q", key, got, want)
	}
}

func TestChangesAreJournaled(t *testing.T) {
	for _, row := range []struct {
		topic      Topic
		key, value string
		settings   bool
	}{
		{plainTopic, "status/a/x", "1", false},
		{plainTopic, "instance/a/x", "", false},
		{plainTopic, "other/default/b/lease/a", "1", false},
		{Listed(), "default/b/a/x", "1", false},
		{plainTopic, "denied", "1", true},
		{plainTopic, "other/status/lease/denied", "1", true},
		{plainTopic, "of-the-future", "1", true},
		{rolesTopic, "instance/a/x", "1", false},
		{accessTopic, "status/x", "1", false},
		{accessTopic, "admission", "1", true},
		{CA(), "revoked", "1", true},
		{Topic{Kind: "upstream", Name: "default/new"}, "status/a/x", "1", true},
	} {
		synctest.Test(t, func(t *testing.T) {
			v := newSavingView(t)
			before, signal := v.file(cacheFile), v.SettingsChanged()

			v.change(row.topic, row.key, row.value)
			v.expectAfterCrash(row.topic, row.key, row.value)

			rewrites, settings := !bytes.Equal(before, v.file(cacheFile)), signal != v.SettingsChanged()
			if rewrites || settings != row.settings {
				t.Errorf("%+v: rewrote the cache: %t; announced new settings: %t", row, rewrites, settings)
			}
		})
	}
}

func TestNewPositionWritesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v := newSavingView(t)
		before, signal := v.file(cacheFile), v.ContentChanged()

		v.set(v.Reported().copyAt(catalog.Position{Generation: "g", Revision: 2}), false, time.Now())
		synctest.Wait()

		if !bytes.Equal(before, v.file(cacheFile)) || v.file(journalFile) != nil || signal != v.ContentChanged() {
			t.Error("a new position was saved, or announced as new content")
		}
	})
}

func TestJournalIsCheckpointed(t *testing.T) {
	for name, event := range map[string]func(savingView){
		"stop":  func(v savingView) { v.stop() },
		"delay": func(savingView) { time.Sleep(checkpointDelay + saveAge) },
		"size": func(v savingView) {
			v.change(plainTopic, "status/b/x", fmt.Sprintf("%*d", statedir.MinJournalLimit, 1))
			v.change(plainTopic, "status/b/x", "")
		},
		"deleted journal": func(v savingView) {
			check.NoError(v.t, os.Remove(v.cfg.Dir.Path(journalFile)))
			v.change(plainTopic, "status/b/x", "1")
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			v := newSavingView(t)
			v.change(plainTopic, "status/a/x", "1")

			event(v)
			synctest.Wait()

			v.expectAfterCrash(plainTopic, "status/a/x", "1")
			if v.file(journalFile) != nil {
				t.Errorf("%s: the journal remains", name)
			}
		})
	}
}

func TestTornOrOutdatedJournal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v := newSavingView(t)
		v.change(plainTopic, "status/a/x", "1")
		v.change(plainTopic, "status/a/x", "2")
		v.expectAfterCrash(plainTopic, "status/a/x", "2")

		lines := v.file(journalFile)
		check.NoError(t, os.WriteFile(v.cfg.Dir.Path(journalFile), lines[:len(lines)-5], 0o600))
		v.expectAfterCrash(plainTopic, "status/a/x", "1")

		// A crash during a checkpoint leaves the previous journal behind, and so does an older agent.
		v.change(plainTopic, "status/a/x", "3")
		v.stop()
		synctest.Wait()
		check.NoError(t, os.WriteFile(v.cfg.Dir.Path(journalFile), lines, 0o600))
		v.expectAfterCrash(plainTopic, "status/a/x", "3")
	})
}

// The planner decides whether to respond to readiness probes only when the settings change.
func TestFirstStaleCallerChangesSettings(t *testing.T) {
	topic := Topic{Kind: "traffic", Name: "default/web"}
	none := NewSnapshot(catalog.Position{}, Edits{topic: {}})
	one := none.With(Edits{topic: {"stale-callers": []byte(`["a"]`)}})
	two := one.With(Edits{topic: {"stale-callers": []byte(`["a","b"]`)}})

	if !settingsDiffer(none, one) {
		t.Error("the first stale caller didn't change the settings")
	}

	if settingsDiffer(one, two) || settingsDiffer(two, none) {
		t.Error("a later change to the stale callers changed the settings")
	}
}

func TestChangeIsSavedBeforeItIsConfirmed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v := newSavingView(t)

		// Stopping the background saver stands in for a saver that is late.
		v.stop()
		synctest.Wait()

		v.change(accessTopic, "rule", "deny")
		v.expectAfterCrash(accessTopic, "rule", "")

		v.ReportApplied(Applied{Proxy: "host"})
		v.expectAfterCrash(accessTopic, "rule", "deny")
	})
}

func TestDamagedJournalDiscardsTheCache(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v := newSavingView(t)
		v.change(plainTopic, "status/a/x", "1")
		v.change(accessTopic, "rule", "allow")
		v.change(accessTopic, "rule", "deny")

		intact := v.file(journalFile)

		for number := 1; number <= 3; number++ {
			lines := bytes.SplitAfter(slices.Clone(intact), []byte("\n"))
			clear(lines[number][70:80])
			check.NoError(t, os.WriteFile(v.cfg.Dir.Path(journalFile), bytes.Join(lines, nil), 0o600))

			v.expectAfterCrash(accessTopic, "rule", "")
		}
	})
}

func TestAddressesAreJournaled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, random := newSavingView(t), rand.New(rand.NewPCG(1, 2))

		change := func(key, value string) {
			t.Helper()

			next := v.Reported().With(Edits{Addresses(): {key: []byte(value)}})
			next.renewDirectory()
			v.set(next, true, time.Time{})
			synctest.Wait()

			restarted := New(v.cfg)
			check.NoError(t, restarted.Load())

			if changed := restarted.Snapshot().directory.changesSince(next.directory); len(changed) > 0 {
				t.Fatalf("%v differs after a crash", changed)
			}
		}

		change(itemRanges, `{"ipv4":"240.0.0.0/4","ipv6":"fd00::/96"}`)
		before := v.file(directoryFile)

		for step := range 30 {
			change(fmt.Sprint("default/s", random.IntN(4)), []string{"", fmt.Sprintf(`"240.0.0.%d"`, step)}[random.IntN(2)])
		}

		change("default/last", `"240.0.1.1"`)

		if !bytes.Equal(before, v.file(directoryFile)) {
			t.Error("a new address rewrote all addresses")
		}

		v.stop()
		synctest.Wait()

		if _, _, ok := v.loadDirectory().Addresses(catalog.Name{Namespace: "default", Name: "last"}); !ok {
			t.Error("an address is only in the journal after a stop")
		}
	})
}

func TestCrashRestoresEveryStep(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, random := newSavingView(t), rand.New(rand.NewPCG(1, 2))

		for step := range 60 {
			topic := Topic{Kind: "intentions", Name: strconv.Itoa(random.IntN(4))}
			next := v.Reported().With(Edits{topic: {strconv.Itoa(random.IntN(2)): bytes.Repeat([]byte("x"), random.IntN(3))}})

			if random.IntN(4) == 0 {
				next.topics.delete(topic)
			}

			v.set(next, true, time.Time{})
			synctest.Wait()

			restarted := New(v.cfg)
			check.NoError(t, restarted.Load())

			loaded := restarted.Snapshot()
			for topic := range loaded.TouchedTopics(next) {
				if loaded.Has(topic) != next.Has(topic) || len(slices.Collect(loaded.ChangedKeys(next, topic))) > 0 {
					t.Fatalf("step %d: topic %v differs after a crash", step, topic)
				}
			}
		}
	})
}
