package alert

import (
	"context"
	"strconv"
	"testing"
	"time"

	"github.com/meshd/meshd/server/internal/query"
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
		v := survey{edges: query.Recalled{Failed: map[string]string{}, Late: map[string]bool{}}, err: c.err}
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
