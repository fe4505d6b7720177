package agent_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/tests/ports"
)

// TestOlderProxy: it gets a plan without what it would refuse, and its successor gets all.
func TestOlderProxy(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	b.write("services.d/web.hcl", webDefinition(b.app, ports.Free(t)))
	b.write("services.d/stats.hcl", fmt.Sprintf("service \"stats\" {\n port = 8125\n protocol = \"udp\"\n forward_proxy { port = %d }\n}\n", ports.Free(t)))
	b.upstreamAPI()
	b.server.Put(view.Upstream(web, api), "service", mustJSON(t, catalog.Service{Name: "api", Ports: []catalog.ServicePort{{Name: "http", Protocol: "udp"}}}))
	b.start()
	has := func(listeners, inbounds int, protocol catalog.Protocol) func(feed.Update) bool {
		return func(u feed.Update) bool {
			c := u.Config
			return len(c.Listeners) == listeners && len(c.Inbounds) == inbounds && len(c.Clusters) == 1 && c.Clusters[0].Protocol == protocol
		}
	}
	r, stop := b.proxyAt(3)
	r.until(b, "a plan of level 3", has(2, 1, catalog.ProtocolTCP))
	b.status("the cause", func(s localapi.Status) bool { return strings.Contains(fmt.Sprint(s.Problems), "an older mesh-proxy") })
	stop()
	r, _ = b.proxy()
	r.until(b, "the whole plan", has(3, 2, catalog.ProtocolUDP))
}
