package consulimport_test

import (
	"cmp"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/consulimport"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/tests/testutil/check"
)

// The catalog of dc2, as Consul 1.8.7 with translate_wan_addrs shows it in dc1. WAN addresses start with 198 or 203.
const (
	translatedNode     = `{"Node": "vm", "Address": "198.51.100.2", "TaggedAddresses": {"lan": "10.9.0.2", "wan": "198.51.100.2"}}`
	translatedServices = `{"ID": "api", "Service": "api", "Port": 8080},
		{"ID": "db", "Service": "db", "Address": "203.0.113.1", "Port": 15432, "TaggedAddresses":
			{"lan_ipv4": {"Address": "10.8.0.1", "Port": 5432}, "wan": {"Address": "203.0.113.1", "Port": 15432}}}`
	hiddenNode    = `{"Node": "rds", "Address": "203.0.113.9", "TaggedAddresses": {"wan": "203.0.113.9"}}`
	hiddenService = `{"ID": "edge", "Service": "edge", "Address": "203.0.113.2", "Port": 2,
		"TaggedAddresses": {"wan": {"Address": "203.0.113.2", "Port": 2}}}`
)

// fetchThroughDC1 reads a datacenter through an agent in dc1. dc2 has the given nodes, and vm has the services.
func fetchThroughDC1(t *testing.T, datacenter string, translates bool, nodes, services string) (*consulimport.Input, error) {
	t.Helper()

	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		responses := map[string]string{
			"/v1/agent/self":          `{"Config": {"Datacenter": "dc1"}, "DebugConfig": {"ACLsEnabled": false}}`,
			"/v1/catalog/datacenters": `["dc1", "dc2"]`,
		}

		if r.URL.Query().Get("dc") == "dc2" {
			responses["/v1/catalog/nodes"] = "[" + nodes + "]"
			responses["/v1/catalog/node-services/vm"] = `{"Services": [` + services + `]}`
			responses["/v1/catalog/node-services/rds"] = `{}`
		}

		w.Header().Set("X-Consul-Index", "1")
		w.Header().Set("X-Consul-LastContact", "0") // without these, the SDK reads no other header

		if translates {
			w.Header().Set("X-Consul-Translate-Addresses", "true")
		}

		_, _ = io.WriteString(w, cmp.Or(responses[r.URL.Path], "[]"))
	}))
	defer server.Close()

	return consulimport.Fetch(t.Context(), consul.Connection{Address: server.URL, Datacenter: datacenter})
}

func TestListedRangesOfTranslatedAddresses(t *testing.T) {
	t.Parallel()

	for _, tt := range []struct {
		name            string
		translates      bool
		nodes, services string
		ranges, hidden  string
	}{
		{"restored", true, translatedNode, translatedServices, "10.8.0.0/24 10.9.0.0/24", ""},
		{"not translated", false, translatedNode, translatedServices, "198.51.100.0/24 203.0.113.0/24", ""},
		{"hidden", true, translatedNode + "," + hiddenNode, hiddenService, "10.9.0.0/24", "node rds, service edge"},
	} {
		in := check.Must(fetchThroughDC1(t, "", tt.translates, tt.nodes, tt.services))
		result := check.Must(consulimport.Translate(in))

		if got := strings.Join(result.Peers[0].ListedRanges, " "); got != tt.ranges {
			t.Errorf("%s: got the ranges %q, want %q", tt.name, got, tt.ranges)
		}

		reported := slices.ContainsFunc(result.Notes, func(n consulimport.Note) bool {
			return strings.Contains(n.Text, "only the WAN addresses of "+tt.hidden)
		})
		if reported != (tt.hidden != "") {
			t.Errorf("%s: got the notes %+v, want one about %q", tt.name, result.Notes, tt.hidden)
		}
	}
}

func TestImportThroughATranslatingAgent(t *testing.T) {
	t.Parallel()

	in := check.Must(fetchThroughDC1(t, "dc2", true, translatedNode, translatedServices))

	definitions := check.Must(consulimport.Translate(in)).Definitions["vm"]

	restored := func(d catalog.Definition) bool { return d.Name == "db" && d.Address == "10.8.0.1" && d.Port == 5432 }
	if !slices.ContainsFunc(definitions, restored) {
		t.Errorf("got %+v, want db at its local address and port", definitions)
	}

	_, err := fetchThroughDC1(t, "dc2", true, translatedNode, hiddenService)
	if err == nil || !strings.Contains(err.Error(), "service edge") {
		t.Errorf("got %v, want an error that names the service", err)
	}
}
