package dataplane

import (
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/l7"
)

// TestWebSocketIsNotUpgraded: the instance may be behind Envoy, which takes WebSocket only by HTTP/1.
func TestWebSocketIsNotUpgraded(t *testing.T) {
	t.Parallel()
	var e endpoint
	e.HTTP1, e.HTTP2, e.key.upgrade = &l7.Pool{}, &http2.Pool{}, true
	for _, v := range []httpVersion{v1, v2} {
		if e.upstream(v, catalog.UpgradeWebSocket) != e.HTTP1 || e.upstream(v, "") != e.HTTP2 {
			t.Errorf("HTTP/%d: want a WebSocket by HTTP/1, and other requests by HTTP/2", v)
		}
	}
}
