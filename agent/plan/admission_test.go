package plan_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

func TestAdmission(t *testing.T) {
	t.Parallel()
	api, opa := catalog.Name{Namespace: "default", Name: "api"}, catalog.Name{Namespace: "default", Name: "opa"}
	inputs := func(admission string) plan.Inputs {
		return plan.Inputs{
			TrustDomain: "mesh.test", Definitions: []catalog.Definition{{Name: "api", Port: 1}},
			View: view.NewSnapshot(catalog.Position{}, map[view.Topic]map[string][]byte{
				view.Intentions(api):    {"web": []byte(`{"source":"web","destination":"api","action":"allow"}`), "admission": []byte(admission)},
				view.Upstream(api, opa): {"service": []byte(`{"name":"opa","ports":[{"name":"main","protocol":"grpc"}]}`)},
			}),
		}
	}
	in := inputs(`{"ext_authz":{"service":"opa"}}`)
	if topics := plan.RemoteTopics(in.Definitions, in.View); !slices.Equal(topics, []view.Topic{view.Upstream(api, opa)}) {
		t.Errorf("topics: %v", topics)
	}
	built, problems := plan.Build(in)
	if name, _ := proxy.RemoteCluster(api, built.Policies[0].Admission.ExtAuthz.Remote); len(problems) > 0 || built.Clusters[0].Name != name {
		t.Errorf("the authorizer's cluster is %s, the plan has %+v; %v", name, built.Clusters, problems)
	}
	parts, err := proxy.Split(built)
	if err != nil {
		t.Fatal(err)
	}
	if !slices.ContainsFunc(parts, func(p proxy.Part) bool {
		return p.Kind == proxy.PartPolicy && strings.Contains(string(p.JSON), "ext_authz")
	}) {
		t.Error("the authorizer is not in the part that the proxy reads strictly")
	}
	for _, unreadable := range []string{`{"ext_authz":{"service":"opa","of_a_newer_version":1}}`, `{"ext_authz":{}}`, `"unreadable"`} {
		if built, problems := plan.Build(inputs(unreadable)); len(built.Policies[0].Intentions) > 0 || len(problems) != 1 {
			t.Errorf("%s: %+v, %v", unreadable, built.Policies[0], problems)
		}
	}
}
