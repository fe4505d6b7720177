package consulimport_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/cmd/meshctl/consulimport"
)

func hasNoteWith(result *consulimport.Result, text string) bool {
	return slices.ContainsFunc(result.Notes, func(n consulimport.Note) bool { return strings.Contains(n.Text, text) })
}

func TestTargetsInTheImportedDatacenter(t *testing.T) {
	t.Parallel()
	const (
		east     = `{"datacenter": "East"}`
		redirect = `"Redirect": {"Service": "spare", "Datacenter": "east"}`
	)
	for _, tt := range []struct {
		agents, resolver      string
		reachesSpare, differs bool
	}{
		{east, redirect, true, false},
		{east + east, `"Redirect": {"Service": "db", "Datacenter": "east"}`, false, false},
		{east, `"Failover": {"*": {"Targets": [{"Service": "spare", "Datacenter": "east"}]}}`, true, false},
		{east, `"Failover": {"*": {"Service": "spare", "Datacenters": ["east"]}}`, true, false},
		{east, `"Failover": {"*": {"Service": "spare", "Datacenters": ["east", "west"]}}`, true, true},
		{east, `"Failover": {"*": {"Service": "spare", "Datacenters": ["west"]}}`, false, true},
	} {
		result := imported(t, "allow", tt.agents+`{"Kind": "service-resolver", "Name": "db", `+tt.resolver+`}`)
		reachesSpare := false
		for _, r := range result.Resources {
			switch spec := r.Value.(type) {
			case traffic.Route:
				reachesSpare = spec.Rules[0].To[0].Service == "spare"
			case traffic.ServicePolicy:
				reachesSpare = slices.Contains(spec.Failover, traffic.Backend{Service: "spare"})
			}
		}
		if reachesSpare != tt.reachesSpare {
			t.Errorf("%+v: got %+v, with the notes %+v", tt, result.Resources, result.Notes)
		}
		if v := verified(t, result); v.Failed() == v.Match || v.Match == tt.differs {
			t.Errorf("%+v: got %+v", tt, v)
		}
	}
}

func TestSidecarChecksOfTheApplicationAreKept(t *testing.T) {
	t.Parallel()
	layouts := []string{
		`{"name": "api", "port": 80, "connect": {"sidecar_service": {"checks": [{%s, "interval": "5s"}]}}}`,
		`{"name": "api", "port": 80}, {"kind": "connect-proxy", "name": "p", "port": 21000,
			"proxy": {"destination_service_name": "api", "local_service_port": 80}, "check": {%s, "interval": "5s"}}`,
	}
	for _, tt := range []struct {
		target  string
		kept    int
		dropped bool
	}{
		{`"http": "http://10.0.0.1/ready"`, 1, false},
		{`"grpc": "[::1]:80/api"`, 1, false},
		{`"tcp": "localhost:80"`, 1, false},
		{`"tcp": "localhost:21000"`, 0, false},
		{`"alias_service": "api"`, 0, false},
		{`"alias_service": "db"`, 0, true},
		{`"tcp": "localhost:5432"`, 0, true},
		{`"http": "http://localhost:19000/ready"`, 0, true},
		{`"args": ["/bin/true"]`, 0, true},
	} {
		for _, layout := range layouts {
			services := fmt.Sprintf(layout, tt.target)
			result := imported(t, "allow", `{"node_name": "n", "services": [`+services+`]}`)
			checks := result.Definitions["n"][0].Checks
			if len(checks) != tt.kept || hasNoteWith(result, "replaces the sidecar") != tt.dropped {
				t.Errorf("%s\ngot %+v, with the notes %+v", services, checks, result.Notes)
			}
			if v := verified(t, result); v.Failed() == v.Match || v.Match == (tt.dropped || tt.kept > 0) {
				t.Errorf("%s\ngot %+v", services, v)
			}
		}
	}
}

func TestRewritesThatJoinDifferentlyAreReported(t *testing.T) {
	t.Parallel()
	const router = `Kind = "service-router", Name = "api"
		Routes = [{ Match { HTTP { %s } }, Destination { PrefixRewrite = %q } }]`
	for _, tt := range []struct{ match, rewrite, note string }{
		{`PathPrefix = "/old"`, "/", `"/old/x" becomes "/x" instead of "//x"`},
		{`PathPrefix = "/old/"`, "/new", `"/old/x" becomes "/new/x" instead of "/newx"`},
		{`PathPrefix = "/old/"`, "/", ""},
		{`PathPrefix = "/old"`, "/new", ""},
		{`PathExact = "/old"`, "/", ""},
	} {
		result := imported(t, "allow", fmt.Sprintf(router, tt.match, tt.rewrite))
		differs := tt.note != ""
		if hasNoteWith(result, "one slash, so "+tt.note) != differs {
			t.Errorf("%+v: got the notes %+v", tt, result.Notes)
		}
		if v := verified(t, result); v.Failed() == v.Match || v.Match == differs {
			t.Errorf("%+v: got %+v", tt, v)
		}
	}
}
