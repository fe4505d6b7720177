package alert

import (
	"context"
	"strconv"
	"testing"
	"time"

	"github.com/meshd/meshd/server/rpc"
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
		why   string
		err   error
		want  int
	}{{1, "no answer", nil, 0}, {10, "its agent is too old", nil, 0}, {10, "no answer", nil, 1}, {0, "", context.DeadlineExceeded, 1}} {
		v := survey{edges: rpc.Recalled{Failed: map[string]string{}}, err: c.err}
		for i := range c.hosts {
			v.edges.Failed[strconv.Itoa(i)] = c.why
		}
		if got := v.gaps(); len(got) != c.want {
			t.Errorf("%+v: %v", c, got)
		}
	}
}
