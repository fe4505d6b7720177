package share_test

import (
	"log/slog"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/internal/share"
)

func TestOnlyALastingCPUShortageRaisesAWarning(t *testing.T) {
	var delayed, total uint64

	now := time.Now()
	watch := share.CPUWatch{Log: slog.New(slog.DiscardHandler), Delays: func() (uint64, uint64) { return delayed, total }}

	for _, phase := range []struct {
		name           string
		seconds, want  int
		delayedPercent uint64
	}{{"burst", 3, 0, 50}, {"busy", 60, 0, 4}, {"overload", 5, 1, 50}, {"lull", 10, 1, 0}, {"recovered", 20, 0, 0}} {
		got := 0
		for range phase.seconds {
			delayed, total, now = delayed+phase.delayedPercent, total+100, now.Add(time.Second)
			got = len(watch.Problems(now))
		}

		if got != phase.want {
			t.Errorf("%s: %d warnings, want %d", phase.name, got, phase.want)
		}
	}
}
