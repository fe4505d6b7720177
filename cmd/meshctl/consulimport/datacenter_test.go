package consulimport_test

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/cmd/meshctl/consulimport"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/tests/interop/consultest"
)

const (
	inDC1    = `{"datacenter": "dc1", "service": {"name": "api", "port": 80, "connect": {"sidecar_service": {}}}}`
	guardAPI = `{"Kind": "service-intentions", "Name": "api",
		"Sources": [{"Name": "web", "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/v1/"}}]}]}`
)

// webCalling returns a service with an upstream to api that has more fields.
func webCalling(fields string) string {
	return `{"service": {"name": "web", "connect": {"sidecar_service": {"proxy": {"upstreams": [
		{"destination_name": "api", "local_bind_port": 9000, ` + fields + `}]}}}}}`
}

func apiResolver(fields string) string {
	return `{"Kind": "service-resolver", "Name": "api", ` + fields + `}`
}

// namedKinds returns the distinct kinds of a verdict's differences.
func namedKinds(v consulimport.Verdict) string {
	var kinds []string

	for _, d := range v.Named() {
		kind, _, _ := strings.Cut(d.Name, ":")
		kinds = append(kinds, kind)
	}

	slices.Sort(kinds)

	return strings.Join(slices.Compact(kinds), " ")
}

func TestAmbiguousDatacentersAreRefused(t *testing.T) {
	t.Parallel()

	for _, tt := range []struct{ text, want string }{
		{inDC1 + `{"datacenter": "dc2"}`, "several datacenters (dc1, dc2)"},
		{webCalling(`"datacenter": "dc2"`), "add --datacenter"},
		{apiResolver(`"Failover": {"*": {"Datacenters": ["dc1"]}}`), "add --datacenter"},
		{inDC1 + webCalling(`"destination_peer": "dc1"`), `datacenter "dc1" and cluster peer "dc1"`},
		{
			inDC1 + webCalling(`"destination_peer": "dc2"`) + apiResolver(`"Failover": {"*": {"Datacenters": ["dc2"]}}`),
			`datacenter "dc2" and cluster peer "dc2"`,
		},
		{inDC1 + apiResolver(`"Failover": {"*": {"Datacenters": ["us_1", "us-1"]}}`), `both be the mesh "us-1"`},
		{inDC1 + webCalling(`"datacenter": "label"`), "cannot be the name of a peer mesh"},
	} {
		if _, _, err := sample("allow", tt.text).Import(t); err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%s\ngot %v, want %q", tt.text, err, tt.want)
		}
	}
}

func TestSingleSiteGetsNoPeers(t *testing.T) {
	t.Parallel()

	result := imported(t, "allow", inDC1+`{"primary_datacenter": "dc1"}`+webCalling(`"datacenter": "dc1"`)+
		apiResolver(`"Failover": {"*": {"Datacenters": ["dc1"]}}`))

	for _, r := range result.Resources {
		if r.Kind == "export" {
			t.Errorf("got %+v", r)
		}
	}

	notes := fmt.Sprint(result.Requirements())
	namesSetting := strings.Contains(notes, `set datacenter = "dc1" in the consul_api block`)

	if len(result.Peers) > 0 || !namesSetting || !verified(t, result).Match {
		t.Errorf("got the peers %+v, and the requirements %+v", result.Peers, notes)
	}
}

func TestDifferencesAcrossDatacenters(t *testing.T) {
	t.Parallel()

	const (
		subsets  = `"Subsets": {"a": {"Filter": "Service.Meta.v == a"}, "b": {"Filter": "Service.Meta.v == b"}}, `
		toDC2    = `"Failover": {"*": {"Datacenters": ["dc2"]}}`
		splitter = `{"Kind": "service-splitter", "Name": "api",
			"Splits": [{"Weight": 50, "ServiceSubset": "a"}, {"Weight": 50, "ServiceSubset": "b"}]}`
		router = `{"Kind": "service-router", "Name": "api",
			"Routes": [{"Match": {"HTTP": {"PathPrefix": "/b/"}}, "Destination": {"ServiceSubset": "b"}}]}`
		exported = `{"Kind": "exported-services", "Name": "default", "Services": [{"Name": "api", "Consumers": [{"Peer": "p"}]}]}`
		fromPeer = `{"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", "Peer": "p", "Action": "allow"}]}`
	)

	var many []string
	for n := range 17 {
		many = append(many, fmt.Sprintf(`"far%d"`, n))
	}

	remote := webCalling(`"datacenter": "dc2"`)

	const farAPI = `{"Kind": "service-resolver", "Name": "far", "Redirect": {"Service": "api", "Datacenter": "dc2"}}`

	for _, tt := range []struct{ name, text, want string }{
		{"upstream", remote, ""},
		{"upstream to a cluster peer", webCalling(`"destination_peer": "p"`), ""},
		{"failover", apiResolver(toDC2), ""},
		{"failover to a cluster peer", apiResolver(`"Failover": {"*": {"Targets": [{"Peer": "p"}]}}`), ""},
		{"local failover first", apiResolver(`"Failover": {"*": {"Targets": [{"Service": "b"}, {"Datacenter": "dc2"}]}}`), ""},
		{"failover of all subsets", router + apiResolver(subsets+toDC2), ""},
		{"failover to the upstream's datacenter", remote + apiResolver(toDC2), ""},
		{"cluster peer", exported + fromPeer, "peer-lookup"},
		{"intention without an export", fromPeer, ""},

		{"remote split", remote + splitter + apiResolver(subsets+`"Meta": {}`), "remote-routing"},
		{"remote route", remote + router + apiResolver(subsets+`"Meta": {}`), "remote-routing"},
		{"remote redirect", remote + apiResolver(`"Redirect": {"Service": "b"}`), "remote-routing"},
		{"remote subset", remote + apiResolver(subsets+`"DefaultSubset": "a"`), "remote-routing"},
		{"remote failover", remote + apiResolver(`"Failover": {"*": {"Datacenters": ["dc1", "dc2"]}}`), "remote-routing"},
		{"exported route", exported + router + apiResolver(subsets+`"Meta": {}`), "peer-lookup remote-routing"},
		{"redirect", apiResolver(`"Redirect": {"Datacenter": "dc2"}`), ""},
		{"redirect to a partition", apiResolver(`"Redirect": {"Partition": "p"}`), "dropped remote-target"},
		{"redirect with a timeout", apiResolver(`"RequestTimeout": "2s"`) + farAPI, "remote-settings"},
		{"failover after a redirect", apiResolver(`"Failover": {"*": {"Service": "b"}}`) + farAPI, "remote-target"},
		{"failover through a redirect", apiResolver(`"Failover": {"*": {"Service": "far"}}`) + farAPI, ""},
		{"another service", apiResolver(`"Failover": {"*": {"Service": "b", "Datacenters": ["dc2"]}}`), "remote-target"},
		{"another subset", apiResolver(subsets + `"Failover": {"*": {"ServiceSubset": "b", "Datacenters": ["dc2"]}}`), "remote-target"},
		{"alias", apiResolver(toDC2) + `{"Kind": "service-resolver", "Name": "b", "Redirect": {"Service": "api"}}`, "remote-target"},
		{"split", splitter + apiResolver(subsets+toDC2), "strict-failover"},
		{"one subset", router + apiResolver(subsets+`"Failover": {"b": {"Datacenters": ["dc2"]}}`), "peer-failover"},
		{"order", apiResolver(`"Failover": {"*": {"Targets": [{"Datacenter": "dc2"}, {"Service": "b"}]}}`), "failover-order"},
		{"many", apiResolver(`"Failover": {"*": {"Datacenters": [` + strings.Join(many, ",") + `]}}`), "not-listed peer-failover too-many-peers"},
		{"unnamed", `{"retry_join_wan": ["10.0.0.1"]}`, "unnamed-datacenters"},
		{"WAN addresses", remote + `{"translate_wan_addrs": true}`, "wan-addresses"},
		{"permissions in both datacenters", remote + guardAPI, "unknown-move-order"},
	} {
		result := imported(t, "deny", inDC1+tt.text)
		if v := verified(t, result); namedKinds(v) != tt.want || v.Match != (tt.want == "") {
			t.Errorf("%s: got %+v, want %q", tt.name, v.Named(), tt.want)
		}
	}
}

func TestSplitsAndRedirectsLeadToPeerMeshes(t *testing.T) {
	t.Parallel()

	const (
		split   = `{"Kind": "service-splitter", "Name": "api", "Splits": [{"Weight": 90}, {"Weight": 10, "Service": "far"}]}`
		subsets = `"Subsets": {"a": {"Filter": "Service.Meta.v == a"}}`
		allowed = `{"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", "Action": "allow"}]}`
	)

	redirect := func(from, to string) string {
		return `{"Kind": "service-resolver", "Name": "` + from + `", "Redirect": {` + to + `}}`
	}
	far := redirect("far", `"Service": "api", "Datacenter": "dc2"`)

	for _, tt := range []struct {
		name, text string
		want       map[string]string
	}{
		{"split", split + far, map[string]string{"api": "* → default 90, service dc2:api 10", "far": "* → service dc2:api"}},
		{"whole service", redirect("api", `"Datacenter": "dc2"`), map[string]string{"api": "* → service dc2:api"}},
		{"cluster peer", redirect("far", `"Service": "b", "Peer": "p"`), map[string]string{"far": "* → service p:b"}},
		{
			"subset", apiResolver(subsets) + redirect("far", `"Service": "api", "ServiceSubset": "a", "Datacenter": "dc2"`),
			map[string]string{"far": "* → service dc2:api a"},
		},
		{
			"second redirect in the other datacenter", far + redirect("api", `"Service": "b"`),
			map[string]string{"api": "* → service b", "far": "* → service dc2:b"},
		},
		{"there and back", far + redirect("api", `"Datacenter": "dc1"`), map[string]string{"far": "* → service api"}},
	} {
		result := imported(t, "deny", inDC1+allowed+tt.text)
		got := map[string]string{}

		for _, spec := range consulimport.Specs(result.Resources) {
			if route, ok := spec.(traffic.Route); ok {
				got[route.Name] = route.Rules[0].String()
			}
		}

		if !maps.Equal(got, tt.want) {
			t.Errorf("%s: got the routes %q, want %q", tt.name, got, tt.want)
		}

		if v := verified(t, result); !v.Match {
			t.Errorf("%s: got the differences %+v", tt.name, v.Named())
		}
	}
}

func TestVerifyFindsEditsToASplitAcrossDatacenters(t *testing.T) {
	t.Parallel()

	result := imported(t, "allow", inDC1+`{"Kind": "service-resolver", "Name": "far", "Redirect": {"Service": "api", "Datacenter": "dc2"}}
		{"Kind": "service-splitter", "Name": "api", "Splits": [{"Weight": 90}, {"Weight": 10, "Service": "far"}]}`)

	for name, edit := range map[string]func(*traffic.Destination){
		"weight":  func(d *traffic.Destination) { d.Weight = new(20) },
		"peer":    func(d *traffic.Destination) { d.Service = "dc3:api" },
		"service": func(d *traffic.Destination) { d.Service = "dc2:b" },
	} {
		specs := consulimport.Specs(result.Resources)

		for i, spec := range specs {
			if route, ok := spec.(traffic.Route); ok && route.Name == "api" {
				route.Rules = []traffic.Rule{{Strict: true, To: slices.Clone(route.Rules[0].To)}}
				edit(&route.Rules[0].To[1])
				specs[i] = route
			}
		}

		if v, err := result.Verify(specs); err != nil || namedKinds(v) != "outcome" {
			t.Errorf("another %s: got %+v, %v", name, v.Named(), err)
		}
	}
}

func TestDefaultDatacenterNeedsConfirmation(t *testing.T) {
	t.Parallel()

	result := imported(t, "allow", webCalling(`"datacenter": "dc1"`))
	if got := namedKinds(verified(t, result)); got != "default-datacenter" || result.Datacenter != "dc1" {
		t.Errorf("got %q in %q", got, result.Datacenter)
	}
}

func TestVerifyFindsEditsAcrossDatacenters(t *testing.T) {
	t.Parallel()

	result := imported(t, "allow", inDC1+apiResolver(`"Failover": {"*": {"Datacenters": ["dc2", "dc3"]}}`)+
		`{"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "batch", "Action": "deny"}]}`)
	both := []string{"dc2", "dc3"}

	failover := func(f *traffic.PeerFailover) traffic.ServicePolicy {
		return traffic.ServicePolicy{Name: "api", Settings: traffic.Settings{PeerFailover: f}}
	}

	for _, tt := range []struct {
		// remove is a kind, or an intention's source.
		remove string
		add    any
		want   string
	}{
		{"", nil, ""},
		{"dc2:batch", nil, "decision"},
		{"dc3:default/*", nil, "decision"},
		{"export", nil, "decision not-listed"},
		{"export", peers.Export{Name: "*", To: both}, "not-listed"},
		{"export", peers.Export{Name: "*", To: both[:1], ListTo: both}, "decision"},
		{"export", peers.Export{Name: "api", To: both, ListTo: both}, "decision not-listed"},
		{"service_policy", nil, "peer-failover"},
		{"service_policy", failover(&traffic.PeerFailover{Peers: []string{"dc3", "dc2"}}), "peer-failover"},
		{"service_policy", failover(&traffic.PeerFailover{Peers: both, MinHealthy: 2}), "run-time"},
	} {
		specs := []any{tt.add}

		for _, r := range result.Resources {
			if i, _ := r.Value.(intentions.Intention); cmp.Or(i.Source, r.Kind) != tt.remove {
				specs = append(specs, r.Value)
			}
		}

		v, err := result.Verify(specs)
		if err != nil || namedKinds(v) != tt.want {
			t.Errorf("%+v: got %+v, %v", tt, v.Named(), err)
		}
	}
}

// importFederated imports dc1 from a Consul in which each datacenter has api, and web with an upstream to the
// datacenter in calls. A datacenter that isn't in calls is unreachable.
func importFederated(t *testing.T, calls map[string]string) *consulimport.Result {
	t.Helper()

	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		datacenter := cmp.Or(r.URL.Query().Get("dc"), "dc1")

		to, reachable := calls[datacenter]
		if !reachable {
			http.Error(w, "No path to datacenter", http.StatusInternalServerError)
			return
		}

		responses := map[string]string{
			"/v1/agent/self":                `{"Config": {"Datacenter": "dc1"}, "DebugConfig": {"ACLsEnabled": false}}`,
			"/v1/catalog/datacenters":       `["dc1", "dc2", "dc3"]`,
			"/v1/config/service-intentions": "[" + guardAPI + "]",
			"/v1/catalog/nodes":             `[{"Node": "n", "Address": "10.` + datacenter[2:] + `.0.7"}]`,
			"/v1/catalog/node-services/n": `{"Services": [{"ID": "web", "Service": "web"},
				{"ID": "p", "Service": "p", "Kind": "connect-proxy", "Port": 21000, "Proxy": {"DestinationServiceName": "web",
					"Upstreams": [{"DestinationName": "api", "LocalBindPort": 9000, "Datacenter": "` + to + `"}]}}]}`,
		}

		_, _ = io.WriteString(w, cmp.Or(responses[r.URL.Path], "[]"))
	}))
	defer server.Close()

	in, err := consulimport.Fetch(t.Context(), consul.Connection{Address: server.URL})
	consultest.Check(t, err)

	result, err := consulimport.Translate(in)
	consultest.Check(t, err)

	return result
}

func TestOrderOfDatacenters(t *testing.T) {
	t.Parallel()

	for _, tt := range []struct {
		calls              map[string]string
		order, differences string
	}{
		{map[string]string{"dc1": "", "dc2": "", "dc3": ""}, "", ""},
		{map[string]string{"dc1": "dc2", "dc2": "", "dc3": "dc1"}, "dc3 dc1 dc2", ""},
		{map[string]string{"dc1": "dc2", "dc2": "dc1", "dc3": ""}, "dc1+dc2", "move-order"},
		{map[string]string{"dc1": "dc2", "dc2": "dc3", "dc3": "dc1"}, "dc1+dc2+dc3", "move-order"},
		{map[string]string{"dc1": "", "dc2": ""}, "", "unread-datacenter"},
		{map[string]string{"dc1": "gone", "dc2": "", "dc3": ""}, "dc1 gone", "unread-datacenter"},
	} {
		result := importFederated(t, tt.calls)

		var steps []string
		for _, group := range result.DatacenterOrder {
			steps = append(steps, strings.Join(group.Services, "+"))
		}

		if v := verified(t, result); strings.Join(steps, " ") != tt.order || namedKinds(v) != tt.differences {
			t.Errorf("%+v: got %q, and %+v", tt, steps, v.Named())
		}

		if len(result.Peers) != 2 || !slices.Equal(result.Peers[0].ListedRanges, []string{"10.2.0.0/24"}) {
			t.Errorf("%+v: got the peers %+v", tt, result.Peers)
		}
	}
}
