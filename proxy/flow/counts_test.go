package flow_test

import (
	"errors"
	"net/url"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/flow"
)

func TestQuantilesAreWithinAnEighth(t *testing.T) {
	for d := 70 * time.Microsecond; d < 2*time.Minute; d += d / 50 {
		var s flow.Sketch
		s.Observe(d, 990)
		s.Observe(0, 5)
		s.Observe(time.Hour, 5)
		for _, q := range []float64{0.01, 0.5, 0.99} {
			if got := s.Quantile(q); (got - d).Abs() > d/8 {
				t.Fatalf("quantile %v of %s: %s", q, d, got)
			}
		}
	}
}

func TestParseWindow(t *testing.T) {
	now := time.Date(2026, 3, 8, 9, 0, 0, 0, time.UTC)
	v, _ := url.ParseQuery("by=time&src=shop/*&dst=api&since=7d&until=2026-03-08T08:00:00Z&step=5m&callers=true&observed=true&sort=last&limit=3")
	w, err := flow.ParseWindow(v, now)
	if again, _ := flow.ParseWindow(w.Values(), now); err != nil || again != w || w.Since.Day() != 1 || len(w.Values()) != len(v) {
		t.Errorf("%+v, %v; again %+v", w, err, again)
	}
	for _, bad := range []string{"by=use", "dest=api", "since=-1h", "since=1h&until=2h", "step=-1s", "limit=-1", "sort=x", "dst=API", "src=a&src=b"} {
		v, _ := url.ParseQuery(bad)
		if _, err := flow.ParseWindow(v, now); !errors.Is(err, flow.ErrQuery) {
			t.Errorf("%s: %v", bad, err)
		}
	}
}
