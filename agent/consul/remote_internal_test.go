package consul

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestDecideRemote(t *testing.T) {
	const (
		allow  = `"action": "allow"`
		deny   = `"action": "deny"`
		public = `"rules": [{"action": "allow", "path": "/public"}]`
		other  = `"rules": [{"action": "allow", "path": "/other"}]`
	)

	type sources map[string]string

	tests := map[string]struct {
		peer       string // "", "paired" or "declared"
		unexported bool
		intentions sources
		want       string
	}{
		"no peer":            {intentions: sources{"web": allow}},
		"no peer, deny":      {intentions: sources{"web": allow, "dc1:web": deny}, want: "denies dc1:web"},
		"no peer, other":     {intentions: sources{"web": allow, "dc3:web": deny}},
		"withheld":           {want: "has no intentions"},
		"undeclared":         {peer: "paired", intentions: sources{"web": allow}},
		"undeclared, deny":   {peer: "paired", unexported: true, intentions: sources{"dc1:*": deny}, want: "denies"},
		"allowed":            {peer: "declared", intentions: sources{"dc1:*": allow}},
		"only local":         {peer: "declared", intentions: sources{"*": allow}, want: "no intention allows dc1:web"},
		"not exported":       {peer: "declared", unexported: true, intentions: sources{"dc1:web": allow}, want: "not exported"},
		"denied":             {peer: "declared", intentions: sources{"dc1:*": allow, "dc1:web": deny}, want: "denies"},
		"other port":         {peer: "declared", intentions: sources{"dc1:web": allow + `, "ports": ["admin"]`}, want: "denies"},
		"expired":            {peer: "declared", intentions: sources{"dc1:web": allow + `, "expires": "2001-01-01T00:00:00Z"`}, want: "denies"},
		"same rules":         {peer: "declared", intentions: sources{"web": public, "dc1:web": public}},
		"different rules":    {peer: "declared", intentions: sources{"web": other, "dc1:web": public}, want: "cannot enforce"},
		"only remote rules":  {peer: "declared", intentions: sources{"web": allow, "dc1:web": public}, want: "cannot enforce"},
		"unknown conditions": {peer: "declared", intentions: sources{"dc1:web": allow + `, "future": 1`}, want: "denies"},
	}

	call := remoteCall{
		Peer: "dc1", Port: "default",
		Source: check.Must(catalog.ParseName("web")), Destination: check.Must(catalog.ParseName("api")),
	}

	for name, test := range tests {
		routes, items := map[string][]byte{}, map[string][]byte{}
		for source, effect := range test.intentions {
			items[source] = fmt.Appendf(nil, `{"source": %q, "destination": "api", %s}`, source, effect)
		}

		if test.peer != "" {
			routes["dc1"] = check.Must(json.Marshal(peers.Route{TrustDomain: "dc1.test", Datacenter: test.peer == "declared"}))
			facts := intentions.Facts{Peers: map[string]intentions.Peer{"dc1": {TrustDomain: "dc1.test", Exported: !test.unexported}}}
			items["facts"] = check.Must(json.Marshal(facts))
		}

		topics := map[view.Topic]map[string][]byte{view.Peers(): routes, view.Intentions(call.Destination): items}
		err := decideRemote(view.NewSnapshot(catalog.Position{}, topics), "dc2.test", call, time.Now())

		if (err == nil) != (test.want == "") || !strings.Contains(fmt.Sprint(err), test.want) {
			t.Errorf("%s: got %v, want %q", name, err, test.want)
		}
	}
}
