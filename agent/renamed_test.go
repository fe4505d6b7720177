package agent_test

import (
	"testing"

	"github.com/meshd/meshd/proxy/feed"
)

// A proxy that was started under the host's earlier name still gets its plans.
func TestProxyOfARenamedHost(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	b.cfg.Proxy.ID = "p1.example.com"
	b.start()
	r, _ := b.proxy()
	r.until(b, "a plan", func(u feed.Update) bool { return !u.Config.Bundle.IsZero() })
}
