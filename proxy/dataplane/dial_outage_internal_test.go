package dataplane

import (
	"context"
	"net"
	"testing"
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
