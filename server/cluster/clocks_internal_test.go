package cluster

import (
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/server/client"
)

func TestWrongClocksAreNamed(t *testing.T) {
	t.Parallel()
	now := time.Now()
	for want, clocks := range map[string][]time.Time{
		"": {now, now.Add(4 * time.Minute), {}},
		"a: its clock is out of sync: it is 30m0s ahead of the clock on c":  {now.Add(30 * time.Minute), now, now.Add(time.Second)},
		"c: its clock is out of sync: it is 1h0m0s behind the clock on a":   {now, now, now.Add(-time.Hour)},
		"c: its clock is out of sync: it is 1h0m0s ahead of the clock on b": {{}, now, now.Add(time.Hour)},
	} {
		members := []client.Member{{Name: "a"}, {Name: "b"}, {Name: "c"}}
		addClocks(members, clocks, time.Second)
		got := ""
		for _, m := range members {
			for _, text := range m.Broken {
				problem, _, _ := strings.Cut(text, " →")
				got += m.Name + ": " + problem
			}
		}
		if got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}

func TestDelayIsNotClockSkew(t *testing.T) {
	t.Parallel()

	for _, test := range []struct {
		skew, window time.Duration
		ok, warns    bool
	}{
		{skew: 10 * time.Second, window: time.Second, ok: true},
		{skew: 2 * time.Minute, window: time.Second, warns: true},
		{skew: -2 * time.Minute, window: time.Second, warns: true},
		{skew: 10 * time.Minute, window: 10 * time.Minute},
	} {
		now := time.Now()
		members := []client.Member{{Name: "a"}, {Name: "b"}, {Name: "c"}}
		addClocks(members, []time.Time{now, now, now.Add(test.skew)}, test.window)

		got := members[2]
		if got.ClockOK != test.ok || (got.ClockWarning != "") != test.warns || len(got.Broken) > 0 {
			t.Errorf("%+v: got %+v", test, got)
		}
	}
}
