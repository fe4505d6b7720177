package feed

import (
	"bytes"
	"log/slog"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/internal/delta"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestSavesStayWithinBudget(t *testing.T) {
	const planSize = 500 << 10

	seconds := check.Quick(250, 1200)
	budget := seconds * saveRate / planSize

	parts := delta.Parts{}.With(check.Must(proxy.Split(proxy.Config{Zone: strings.Repeat("x", planSize)})), nil)

	for name, tc := range map[string]struct {
		scope       delta.Scope
		moves       bool
		least, most int
	}{
		"revisions":               {delta.RevisionOnly, false, 1, 1},
		"endpoints":               {delta.EndpointsOnly, false, budget, budget + 2},
		"the only endpoint moves": {delta.EndpointsOnly, true, seconds / 6, seconds/4 + saveBurst},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				saver := newPlanSaver(NewDiskCache(t.TempDir()), slog.New(slog.DiscardHandler))
				saves := 0

				for i := range seconds {
					clusters := []proxy.Cluster{{Endpoints: make([]proxy.Endpoint, 1)}}
					if tc.moves {
						clusters[0].Endpoints[0].Address = strconv.Itoa(i)
					}

					plan := delta.Plan{Config: proxy.Config{Clusters: clusters}, Parts: parts}
					saver.applied(t.Context(), plan, delta.Change{Scope: tc.scope, Clusters: clusters, Deferrable: true})

					select {
					case <-saver.timer.C:
						saver.flush(t.Context())
					case <-time.After(time.Second):
					}

					if os.Remove(saver.cache.path(planFile)) == nil {
						saves++
					}
				}

				if saves < tc.least || saves > tc.most {
					t.Errorf("saved %d times, want %d to %d", saves, tc.least, tc.most)
				}
			})
		})
	}
}

func TestFailedSaveIsRetried(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := NewDiskCache(filepath.Join(t.TempDir(), "missing"))
		saver := newPlanSaver(cache, slog.New(slog.DiscardHandler))
		saver.applied(t.Context(), delta.Plan{}, delta.Change{})
		check.NoError(t, cache.CheckMode())

		<-saver.timer.C
		saver.flush(t.Context())

		_, err := cache.Plan()
		check.NoError(t, err)
	})
}

func TestRedeployIsSavedDespiteBudget(t *testing.T) {
	// Each word is an address, followed by "?" if its node is stale, or by ":" and a subset.
	endpoints := func(words string) (all []proxy.Endpoint) {
		for word := range strings.FieldsSeq(words) {
			address, subset, _ := strings.Cut(strings.TrimSuffix(word, "?"), ":")
			all = append(all, proxy.Endpoint{Address: address, Subsets: subset, Tier: strings.Count(word, "?")})
		}

		return all
	}

	for name, tc := range map[string]struct {
		before, after string
		want          time.Duration
	}{
		"all replaced":      {"a b", "c d", minSaveDelay},
		"one survivor":      {"a b c", "a d e", minSaveDelay},
		"dead hosts listed": {"a b", "a? b? c", minSaveDelay},
		"subset replaced":   {"a b c:v2", "a b d:v2", minSaveDelay},
		"scaled up":         {"a", "a b c", minSaveDelay},
		"first instance":    {"", "a", minSaveDelay},
		"one drained":       {"a b", "a", maxSaveDelay},
		"all down":          {"a b", "", maxSaveDelay},
		"all stale":         {"a b", "a? b?", maxSaveDelay},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				start := time.Now()
				saver := newPlanSaver(NewDiskCache(t.TempDir()), slog.New(slog.DiscardHandler))
				saver.paidUntil = start.Add(time.Hour)

				// The second plan schedules a late save, which the third may have to move up.
				for _, words := range []string{tc.before, tc.before, tc.after} {
					clusters := []proxy.Cluster{{Endpoints: endpoints(words)}}
					change := delta.Change{Scope: delta.EndpointsOnly, Clusters: clusters, Deferrable: true}
					saver.applied(t.Context(), delta.Plan{Config: proxy.Config{Clusters: clusters}}, change)
				}

				<-saver.timer.C

				if time.Since(start) != tc.want {
					t.Errorf("saved after %s, want %s", time.Since(start), tc.want)
				}
			})

			saved := &proxy.Config{Exports: []proxy.Export{{Endpoints: endpoints(tc.before)}}}
			current := &proxy.Config{Exports: []proxy.Export{{Endpoints: endpoints(tc.after)}}}

			if cacheIsObsolete(saved, current, delta.Change{}) != (tc.want == minSaveDelay) {
				t.Error("an export is treated differently than a cluster")
			}
		})
	}
}

func TestCrashRestoresEveryConfirmedPlan(t *testing.T) {
	cache := NewDiskCache(t.TempDir())
	saver := newPlanSaver(cache, slog.New(slog.DiscardHandler))

	defer saver.timer.Stop()

	var file []byte
	var previous []proxy.Part

	restore := func(content []byte) []proxy.Part {
		parts, _, _ := decodePlan(content) // nil if it is corrupt
		return parts
	}

	for step := range 4 {
		config := proxy.Config{Zone: strings.Repeat("x", 4000), Clusters: []proxy.Cluster{{Name: strconv.Itoa(step)}}}
		parts := delta.Parts{}.With(check.Must(proxy.Split(config)), nil)
		saver.applied(t.Context(), delta.Plan{Config: config, Parts: parts}, delta.Change{})

		before := file
		file = check.Must(os.ReadFile(cache.path(planFile)))

		if !bytes.HasPrefix(file, before) || !reflect.DeepEqual(restore(file), parts.All()) {
			t.Fatalf("step %d: the change wasn't appended, or doesn't restore the plan", step)
		}

		for size := len(before); step > 0 && size < len(file); size++ {
			for _, zeros := range []int{0, 9} {
				if !reflect.DeepEqual(restore(slices.Concat(file[:size], make([]byte, zeros))), previous) {
					t.Fatalf("step %d: a crash after %d bytes lost the previous plan", step, size-len(before))
				}
			}
		}

		previous = parts.All()
	}

	for at := bytes.Index(file, []byte(changeMagic)); at < bytes.LastIndex(file, []byte(changeMagic)); at += 7 {
		damaged := slices.Clone(file)
		damaged[at] = 0

		if restore(damaged) != nil {
			t.Fatalf("damage at byte %d went unnoticed", at)
		}
	}

	flipped := slices.Clone(file)
	flipped[bytes.LastIndex(file, []byte("cluster"))] ^= 1

	if restore(flipped) != nil {
		t.Error("a complete last change with a wrong checksum was taken for an interrupted write")
	}

	var log bytes.Buffer

	torn := NewDiskCache(t.TempDir())
	check.NoError(t, os.WriteFile(torn.path(planFile), file[:len(file)-1], 0o600))

	client := NewClient(ClientConfig{Cache: torn, Log: slog.New(slog.NewTextHandler(&log, nil))})
	client.loadCache(t.Context())

	if client.cached == nil || !strings.Contains(log.String(), "level=WARN") {
		t.Errorf("after an incomplete last change, want the previous plan and a warning; log: %s", &log)
	}

	if _, err := decodeCache[proxy.Part](file); err == nil {
		t.Error("0.7.0 would run the plan without its changes")
	}

	saver.flush(t.Context())

	if !reflect.DeepEqual(check.Must(load[proxy.Part](cache, planFile)), previous) {
		t.Error("0.7.0 can't read the plan after a flush")
	}
}
