package api_test

import (
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

func TestSearch(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	for _, name := range []string{"a-api", "api", "db"} {
		w.do(t, http.MethodPut, "/v1/services/default/"+name, `{"name":"`+name+`"}`, http.StatusOK, nil)
	}
	db := catalog.Instance{
		Namespace: "default", Service: "db", ID: "db", Node: "vm-7", MeshAddress: "10.0.0.7:7443",
		Ports: []catalog.InstancePort{{Name: "sql", Port: 5432}}, Tags: []string{"blue"}, Meta: map[string]string{"version": "v2", "build": "v2.1"},
	}
	w.update(t, func(tx *state.Tx) error { return state.Instances.Put(tx, db.Key(), db) })
	for q, want := range map[string]string{
		"API": "api a-api", "default/db": "db", "fault": "", "~^a.i$": "api", "a.i": "", "blu": "blue", "version=v2": "version=v2", "7:5432": "10.0.0.7:5432", "vm-": "vm-7",
		"=v2": "build=v2.1", "0.7": "10.0.0.7:7443", "~^$": "",
	} {
		var found client.Matches
		w.do(t, http.MethodGet, "/v1/search?q="+url.QueryEscape(q), "", http.StatusOK, &found)
		var got []string
		for _, m := range found.Matches {
			got = append(got, m.Text)
		}
		if strings.Join(got, " ") != want {
			t.Errorf("%s: %q, want %s", q, got, want)
		}
	}
	w.do(t, http.MethodGet, "/v1/search?q=~(", "", http.StatusBadRequest, nil)
	w.policy(t, "db", rule("service", "default", "db", "read"))
	if _, text := call(t, http.MethodGet, w.url+"/v1/search?q="+url.QueryEscape("~api|blue"), w.grant(t, "db", "db"), ""); !strings.Contains(text, `"total":0`) {
		t.Errorf("without rights on api and on instances: %s", text)
	}
}

func TestSearchAllocatesNothingPerInstance(t *testing.T) {
	w := newWorld(t)
	w.do(t, http.MethodPut, "/v1/services/default/db", `{"name":"db"}`, http.StatusOK, nil)

	const instances = 500
	search := func() { w.do(t, http.MethodGet, "/v1/search?q=nothing", "", http.StatusOK, nil) }
	without := testing.AllocsPerRun(10, search)

	for i := range instances {
		db := catalog.Instance{
			Namespace: "default", Service: "db", ID: fmt.Sprint("db-", i), Node: "vm-7", MeshAddress: "10.0.0.7:7443",
			Ports: []catalog.InstancePort{{Name: "sql", Port: 5432}}, Meta: map[string]string{"version": "v2"},
		}
		w.update(t, func(tx *state.Tx) error { return state.Instances.Put(tx, db.Key(), db) })
	}

	if with := testing.AllocsPerRun(10, search); with-without >= instances {
		t.Errorf("a search takes %.0f allocations, and %.0f with %d instances", without, with, instances)
	}
}

func TestParseAndExport(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	for _, row := range [][3]string{
		{"parse", `{"name":"a.hcl","text":"namespace \"a\" {}"}`, `"spec":{"name":"a"}`},
		{"parse", `{"name":"a.hcl","text":"\nnamspace \"a\" {}"}`, "a.hcl:2"},
		{"parse", `{"name":"a.hcl","text":"a = (-\n-\n1)"}`, "expressions are not supported"},
		{"parse", `{"name":"a.hcl","text":"a = b[*][*]"}`, "expressions are not supported"},
		{"parse", strings.Repeat(" ", 70000), "too_large"},
		{"export", `{"import":true,"resources":[{"kind":"namespace","spec":{"name":"a"}}]}`, "to = mesh_namespace.a"},
		{"export", `{"resources":[{"kind":"instance","spec":{}}]}`, "not a user-defined resource kind"},
		{"export", `{"resources":[{"kind":"namespace","spec":{"nam":"a"}}]}`, "resources[0]"},
		{"export", `{"resources":[{"kind":"route"}]}`, "resources[0]"},
	} {
		if _, text := call(t, http.MethodPost, w.url+"/v1/"+row[0], w.token, row[1]); !strings.Contains(text, row[2]) {
			t.Errorf("%.80s: %s, want %s", row[1], text, row[2])
		}
	}
}
