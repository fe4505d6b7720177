package docs_test

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

// TestFleetLimits compares the table of fleet limits with the constants in the source.
func TestFleetLimits(t *testing.T) {
	t.Parallel()

	page := string(check.Must(os.ReadFile("../../../docs/reference/limits.md")))
	for _, limit := range []struct{ row, file, name string }{
		{"Connections to a server", "server/connections.go", "slotsPerNode"},
		{"Connections to a server", "server/connections.go", "maxConnections"},
		{"Joins", "server/rpc/server.go", "DefaultJoinRate"},
		{"Uses of a join token", "server/client/jointoken.go", "MaxJoinTokenUses"},
		{"Forgotten ephemeral nodes", "server/internal/enroll/forget.go", "maxForgotten"},
		{"Revoked certificates", "server/pki/revoke.go", "maxRevoked"},
		{"Revoked certificates", "server/topic/trust.go", "maxRevoked"},
		{"Certificates revoked by node deletions and name takeovers", "server/state/revocationbudget.go", "maxBudgetedKeys"},
		{"Certificates revoked by node deletions and name takeovers", "server/state/revocationbudget.go", "maxTeamKeys"},
		{"Snapshot to restore", "server/api/api.go", "maxSnapshot"},
		{"Instances per node", "server/rpc/server.go", "maxRegistrations"},
		{"Instances per node", "agent/consul/import.go", "maxImported"},
		{"Instances per node", "agent/source/kube/import.go", "maxImported"},
		{"Certificates per node", "server/rpc/issued.go", "maxLeaves"},
		{"Certificates per node", "server/rpc/server.go", "DefaultSignRate"},
		{"Instances in a DNS response", "agent/dns/instances.go", "maxInstances"},
		{"Upstreams", "catalog/definition.go", "maxUpstreams"},
		{"Upstreams", "agent/ondemand/ondemand.go", "Max"},
		{"Subscriptions per host", "server/rpc/server.go", "maxTopics"},
		{"Subscriptions per host", "agent/subscriptions.go", "maxTopics"},
		{"Captured users and containers", "agent/capture/config.go", "maxCallers"},
		{"Services in a label", "intentions/label.go", "maxLabeled"},
		{"Connections to one proxy", "proxy/internal/share/manager.go", "BaseConnections"},
		{"Calls from an ingress gateway", "agent/plan/gateway.go", "gatewayLimit"},
		{"Connections through a Consul Connect relay", "agent/consul/connect.go", "maxRelayed"},
		{"Rows of traffic history", "proxy/flow/tally/table.go", "MaxRows"},
		{"Rows of traffic for alerts", "server/internal/query/recall.go", "rowsPerHost"},
		{"Rows of traffic history", "proxy/flow/meter/edge.go", "maxEdges"},
		{"Listed alerts", "server/api/alerts.go", "maxAlerts"},
		{"API responses", "server/api/list.go", "maxPage"},
		{"API responses", "server/client/client.go", "maxResponse"},
		{"API responses", "server/client/stream.go", "maxEvent"},
		{"Exported instances", "catalog/peers/shared.go", "MaxInstances"},
		{"Exported instances", "server/peering/export.go", "maxService"},
		{"Callers of an exported service", "catalog/peers/shared.go", "MaxCallers"},
		{"Services from a peer mesh", "catalog/peers/shared.go", "MaxServices"},
		{"Services from a peer mesh", "server/peering/receive.go", "maxCatalog"},
		{"DNS names per peer mesh", "server/vip/ledger.go", "maxPerPeer"},
		{"Revocations sent to a peer mesh", "server/peering/pair.go", "maxRevoked"},
		{"Peer meshes and mesh gateways", "catalog/meshgateway.go", "MaxPeers"},
		{"Peer meshes and mesh gateways", "catalog/peers/peers.go", "MaxAddresses"},
	} {
		row := regexp.MustCompile(`(?m)^\| ` + regexp.QuoteMeta(limit.row) + ` \|.*`).FindString(page)
		want := spellDefault(t, filepath.Join("../../..", limit.file), limit.name)

		if !want.MatchString(strings.ReplaceAll(row, ",", "")) {
			t.Errorf("the row %q doesn't have the value of %s in %s: %s", limit.row, limit.name, limit.file, want)
		}
	}
}
