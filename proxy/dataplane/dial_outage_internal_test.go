package dataplane

import (
	"context"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/sock"
)

// SetHandshakeTimeout changes the timeout of outbound handshakes. Call it before the plane has any traffic, and then apply a plan.
func SetHandshakeTimeout(p *Plane, timeout time.Duration) {
	limits := *p.meshDialer.limits
	limits.HandshakeTimeout = timeout
	p.meshDialer.limits = &limits
}

func TestLimitsOfOutageWait(t *testing.T) {
	t.Parallel()

	noResponse := &net.OpError{Op: "dial", Err: context.DeadlineExceeded}
	for name, tt := range map[string]struct {
		err     error
		tier    int
		elapsed time.Duration
		want    bool
	}{
		"silent":                {noResponse, 0, staleOutageLimit, true},
		"silent for too long":   {noResponse, 0, kernelConnectTimeout, false},
		"stale, briefly silent": {noResponse, 1, 0, true},
		"stale and silent":      {noResponse, 1, staleOutageLimit, false},
		"stale, slow handshake": {context.DeadlineExceeded, 1, staleOutageLimit, true},
	} {
		e := &endpoint{}
		e.history.silentSince.Store(sock.Nanotime() - int64(tt.elapsed))
		e.history.record(tt.err)

		cluster := proxy.Cluster{Endpoints: []proxy.Endpoint{{Tier: tt.tier}}}
		wait := &outageWait{since: time.Now().Add(-tt.elapsed), endpoint: e, to: &destination{cluster: &cluster}}

		got := wait.worthwhile(&snapshot{config: proxy.Config{Clusters: []proxy.Cluster{cluster}}})
		if got != tt.want {
			t.Errorf("%s: the call keeps waiting: %v, want %v", name, got, tt.want)
		}
	}
}

func TestOutageWaitOutlastsFreshStaleReport(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		planWith := func(tier int) *snapshot {
			return &snapshot{config: proxy.Config{Clusters: []proxy.Cluster{{Endpoints: []proxy.Endpoint{{Tier: tier}}}}}}
		}
		up, stale := planWith(0), planWith(1)

		e := &endpoint{}
		e.history.silentSince.Store(sock.Nanotime() - int64(staleOutageLimit))
		wait := &outageWait{since: time.Now(), endpoint: e, to: &destination{cluster: &up.config.Clusters[0]}}

		if !wait.worthwhile(up) || !wait.worthwhile(stale) {
			t.Error("the call failed as soon as its node was reported stale")
		}

		time.Sleep(10 * time.Second)
		if wait.worthwhile(stale) {
			t.Error("the call keeps waiting for a node that stays stale and silent")
		}
	})
}
