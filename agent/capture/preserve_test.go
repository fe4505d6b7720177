package capture_test

import (
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
)

func TestOnlyOptedInPortsAreSwapped(t *testing.T) {
	t.Parallel()
	db := catalog.Definition{Name: "db", Ports: []catalog.DefinitionPort{
		{Name: "sql", Port: 5432, Protocol: catalog.ProtocolTCP}, {Name: "admin", Port: 8008, Protocol: catalog.ProtocolTCP},
	}}
	if rules := preview(t, nil, db).Rules; strings.Contains(rules, "swap_") {
		t.Errorf("a host that doesn't use the setting has its chains:\n%s", rules)
	}
	db.Ports[0].PreserveCallerAddress = true
	rules := preview(t, nil, db).Rules
	const want = "ip saddr 127.0.0.1 tcp dport { 5432 } tcp flags & (syn | ack) == syn meta skuid { 0, 99 } dnat ip to 127.0.0.1\n"
	if !strings.Contains(rules, want) || strings.Contains(rules, "8008") {
		t.Errorf("want a swap for port 5432 only:\n%s", rules)
	}
}
