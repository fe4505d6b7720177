package clockskew_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/agent/internal/clockskew"
)

// exchange is a heartbeat from a host whose clock is ahead by skew. The request and the response each have a delay.
type exchange struct{ skew, request, response time.Duration }

func TestMonitor(t *testing.T) {
	const minute, passed, unknown = time.Minute, "passed", "unknown"

	for name, test := range map[string]struct {
		exchanges []exchange
		want      string
	}{
		"no measurement":      {nil, unknown},
		"correct":             {[]exchange{{skew: 5 * time.Second, request: time.Second}}, passed},
		"behind":              {[]exchange{{}, {skew: -6 * minute}}, "the clock is out of sync: it is about 6m0s behind the clock on server s1"},
		"ahead":               {[]exchange{{skew: 2 * minute, response: time.Second}}, "about 2m0s ahead of"},
		"slow request":        {[]exchange{{request: 10 * minute}}, unknown},
		"paused host":         {[]exchange{{}, {response: 10 * minute}}, unknown},
		"delay hides nothing": {[]exchange{{skew: -6 * minute}, {skew: -6 * minute, response: 6 * minute}}, "6m0s behind"},
		"corrected":           {[]exchange{{skew: -6 * minute}, {}}, passed},
		"near the tolerance":  {[]exchange{{skew: 61 * time.Second}, {skew: 59 * time.Second}}, "1m0s ahead"},
		"stable text":         {[]exchange{{skew: 89 * time.Second}, {skew: 91 * time.Second}}, "1m0s ahead"},
		"drifting further":    {[]exchange{{skew: -2 * minute}, {skew: -4 * minute}}, "4m0s behind"},
		"set back in between": {[]exchange{{skew: 6 * minute, request: -6 * minute}}, unknown},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var monitor clockskew.Monitor

				for _, e := range test.exchanges {
					sent := time.Now().Add(-e.request)
					serverTime := time.Now().Add(-e.skew)
					time.Sleep(e.response)
					monitor.Observe("s1", sent, serverTime)
				}

				got := unknown
				if problems := monitor.Problems(); len(problems) > 0 {
					got = problems[0].Text
				}
				if monitor.Passed() {
					got = passed
				}

				if !strings.Contains(got, test.want) {
					t.Errorf("got %q, want %q", got, test.want)
				}
			})
		})
	}
}
