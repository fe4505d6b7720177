package nomad

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/internal/platform/nomad"
)

func TestTransparentProxy(t *testing.T) {
	for _, row := range []struct {
		block, clientPort string
		dnsOff            bool
		want              string
	}{
		{block: `null`, dnsOff: true, want: "<nil>"},
		{block: `{}`, want: "&{15001 [] [] [] [] false}"},
		{block: `{}`, clientPort: "16000", want: "&{16000 "},
		{block: `{"OutboundPort": 17000, "NoDNS": true}`, clientPort: "16000", dnsOff: true, want: "&{17000 [] [] [] [] true}"},
		{
			block: `{"ExcludeOutboundPorts": [81], "ExcludeOutboundCIDRs": ["10.1.2.3/8"], "ExcludeUIDs": ["0"], "ExcludeInboundPorts": ["http", "9100"]}`,
			want:  "&{15001 [81] [10.0.0.0/8] [0] [80 9100] false}",
		},
		{block: `{}`, dnsOff: true, want: "add a consul block to the dns block"},
		{block: `{"ExcludeOutboundCIDRs": ["db"]}`, want: "exclude_outbound_cidrs: invalid range"},
		{block: `{"ExcludeUIDs": ["nobody"]}`, want: "exclude_uids: invalid user"},
		{block: `{"ExcludeInboundPorts": ["admin"]}`, want: "exclude_inbound_ports: "},
	} {
		var block *nomad.TransparentProxy
		if err := json.Unmarshal([]byte(row.block), &block); err != nil {
			t.Fatal(err)
		}
		p := placement{connect: Connect{ServesDNS: !row.dnsOff}}
		p.node = &clientNode{Meta: map[string]string{"connect.transparent_proxy.default_outbound_port": row.clientPort}}
		var s source.Service
		err := p.transparent(&connected{ports: map[string]uint16{"http": 80}}, block, &s)
		got := fmt.Sprint(s.Transparent)
		if err != nil {
			got = err.Error()
		}
		if !strings.Contains(got, row.want) {
			t.Errorf("%s: got %s, want %s", row.block, got, row.want)
		}
	}
}
