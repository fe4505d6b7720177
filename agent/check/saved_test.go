package check_test

import (
	"bytes"
	"log/slog"
	"math/rand/v2"
	"strconv"
	"testing"
	"testing/synctest"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
)

func TestCrashRestoresEveryResult(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		dir, err := statedir.Open(t.TempDir() + "/agent")
		if err != nil {
			t.Fatal(err)
		}

		log, random := slog.New(slog.DiscardHandler), rand.New(rand.NewPCG(1, 2))
		g := check.New(check.Config{Log: log})

		go func() { _ = g.SaveStates(t.Context(), dir) }()

		t.Cleanup(synctest.Wait)
		synctest.Wait()

		first, _ := dir.Read("checks.json")
		beats := []catalog.Check{{Name: "a", TTL: second()}, {Name: "b", TTL: second()}}

		for step := range 60 {
			switch instance := strconv.Itoa(random.IntN(3)); random.IntN(4) {
			case 0:
				g.Remove(instance)
			case 1:
				g.Set(instance, check.Instance{Checks: beats[random.IntN(3):]})
			default:
				health := []catalog.Health{catalog.HealthPassing, catalog.HealthCritical}[random.IntN(2)]
				_ = g.Report(instance, beats[random.IntN(2)].Name, health, "") // the check may not exist
			}

			synctest.Wait()

			if diff := cmp.Diff(g.All(), check.LoadStates(dir, log)); diff != "" {
				t.Fatalf("step %d (-running +restored):\n%s", step, diff)
			}
		}

		if last, _ := dir.Read("checks.json"); !bytes.Equal(first, last) {
			t.Error("a change rewrote all results")
		}
	})
}
