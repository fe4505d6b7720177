package feed_test

import (
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/tests/testutil/check"
)

// startAtLevel attaches a proxy that reports a feature level, and counts the plans, keys and close requests that it is sent.
func startAtLevel(t *testing.T, a *agent, level int, cache string) (*feed.Client, *atomic.Int64) {
	t.Helper()

	updates := new(atomic.Int64)
	client, _, _ := startProxy(t, relay(t, a.path, func(f *feed.Frame) {
		if f.Hello != nil {
			f.Hello.FeatureLevel = level
		}
		if f.Plan != nil || f.Keys != nil || f.Close != nil {
			updates.Add(1)
		}
	}), cache)

	return client, updates
}

func TestPreviousReleaseGetsPlans(t *testing.T) {
	s, a := newSigner(t), startAgent(t, socketPath(t))
	check.NoError(t, a.SetPlan("vm-a", s.plan(1, 0)))
	startAtLevel(t, a, catalog.MinFeatureLevel, "")

	a.waitStatus(t, "the plan is applied", func(all []feed.ProxyStatus) bool { return len(all) == 1 && all[0].Current })
}

func TestUnsupportedProxyIsRefused(t *testing.T) {
	for name, test := range map[string]struct {
		renewed bool
		phrase  string
	}{
		"the agent has the same certificate": {phrase: "expire at "},
		"the agent has renewed it":           {renewed: true, phrase: "expire, no later than "},
	} {
		t.Run(name, func(t *testing.T) {
			s, a, cache := newSigner(t), startAgent(t, socketPath(t)), t.TempDir()+"/state"
			leaf := s.webLeaf(t)
			check.NoError(t, a.SetKeys("vm-a", []*ca.Leaf{leaf}))
			check.NoError(t, a.SetPlan("vm-a", s.plan(1, 0)))

			_, h, stop := startProxy(t, a.path, cache)
			h.wait(t, "the plan", at(1))
			stop()
			a.waitStatus(t, "the proxy is gone", func(all []feed.ProxyStatus) bool { return len(all) == 0 })

			if test.renewed {
				leaf = s.webLeaf(t)
				check.NoError(t, a.SetKeys("vm-a", []*ca.Leaf{leaf}))
			}

			_, updates := startAtLevel(t, a, catalog.MinFeatureLevel-1, cache)
			a.waitStatus(t, "the proxy attaches", func(all []feed.ProxyStatus) bool { return len(all) == 1 })

			plan := s.plan(2, 1)
			check.NoError(t, a.SetKeys("vm-a", []*ca.Leaf{s.webLeaf(t)}))
			check.NoError(t, a.SetPlan("vm-a", plan))

			for range 2 { // the first query can overtake an update
				check.NoError(t, a.Ask(t.Context(), flow.Query{Want: flow.Unreachable}, func(flow.Answer) {}))
			}
			if n := updates.Load(); n != 0 {
				t.Errorf("the proxy was sent %d updates", n)
			}

			status := a.Status()[0]
			if status.Current || status.Origin != (feed.Origin{}) || status.RefusedPosition != plan.Position || !status.Until.IsZero() {
				t.Errorf("got %+v, want an active process that is refused at the latest position", status)
			}

			if !status.KeepsCachedPlan {
				t.Error("the process does not count as serving its cached plan")
			}

			for _, want := range []string{"0.7.0 or later", test.phrase + leaf.NotAfter().UTC().Format(time.RFC3339)} {
				if !strings.Contains(status.Refused, want) {
					t.Errorf("%q lacks %q", status.Refused, want)
				}
			}
		})
	}
}

// The process is the test itself, which the server never signals, so it reports the attempt.
func TestUnsupportedOldProcessIsKilled(t *testing.T) {
	s, a := newSigner(t), startAgent(t, socketPath(t))
	check.NoError(t, a.SetPlan("vm-a", s.plan(1, 0)))

	client, updates := startAtLevel(t, a, catalog.MinFeatureLevel-1, "")
	client.Report(feed.SetTo{To: feed.Draining})

	check.Eventually(t, "the server tries to kill the process", func() bool { return len(a.OldProcessProblems()) == 1 })

	if n := updates.Load(); n != 0 {
		t.Errorf("the process was sent %d updates", n)
	}
}

func TestFramesHaveTheFlagsOfThePreviousRelease(t *testing.T) {
	for name, flags := range map[string][]string{"hello": {"large_parts", "compact", "closes"}, "plan": {"push_back"}} {
		wire := string(check.Must(feed.AppendFrame(nil, frames()[name])))

		for _, flag := range flags {
			if !strings.Contains(wire, `"`+flag+`":true`) {
				t.Errorf("%q lacks %s", wire, flag)
			}
		}
	}
}
