package api_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

func TestIneffectiveRestrictionsAreRejected(t *testing.T) {
	t.Parallel()

	const (
		pair = `"source":"web","destination":"api",`
		site = `"name":"edge","listeners":[{"name":"l","port":80,"protocol":"http"}],"sites":[{"name":"s","hosts":["a.test"],"service":"api",`
	)

	w := newWorld(t)
	w.update(t, func(tx *state.Tx) error {
		return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel})
	})

	for _, row := range []struct{ kind, fields, want string }{
		{"intention", pair + `"rules":[{"action":"allow","methods":[]}]`, "methods: is empty"},
		{"intention", pair + `"action":"allow","expires":null`, "expires: is empty"},
		{"intention", pair + `"rules":[{"action":"allow"},{"action":"deny","path":"/admin"}]`, "never reached"},
		{"intention", pair + `"rules":[{"action":"deny","path_regex":"/admin/*"},{"action":"allow"}]`, "number of slashes"},
		{"intention", pair + `"rules":[{"action":"deny","headers":[{"name":"host","exact":"a.test:80"}]},{"action":"allow"}]`, "omit the port"},
		{"service", `"name":"api","namespace":""`, "namespace: is empty"},
		{"route", `"name":"api","rules":[{"match":{"sources":[]},"timeouts":{"request":"1s"}}]`, "sources: is empty"},
		{"route", `"name":"api","rules":[{"timeouts":{"request":"1s"}},{"match":{"path":"/a"},"timeouts":{"request":"2s"}}]`, "never reached"},
		{"gateway", site + `"rules":[{"match":{"path_prefix":"/"}},{"match":{"path":"/a"},"to":[{"service":"b"}]}]}]`, "never reached"},
		{"service_policy", `"name":"api","ext_authz":{"address":"127.0.0.1:1","paths":["/admin/"]}`, "skip the authorizer"},
	} {
		var refusal struct{ Error client.Error }

		w.do(t, http.MethodPost, "/v1/apply", `{"resources":[{"kind":"`+row.kind+`","spec":{`+row.fields+`}}]}`, http.StatusBadRequest, &refusal)

		if got := refusal.Error.Error(); !strings.Contains(got, row.want) {
			t.Errorf("%s {%s}: %s, want %q", row.kind, row.fields, got, row.want)
		}
	}
}

func TestEmptyRequestValuesAreRejected(t *testing.T) {
	t.Parallel()

	w := newWorld(t)
	w.do(t, http.MethodPut, "/v1/nodes/a?revision=", `{"name":"a"}`, http.StatusBadRequest, nil)

	for _, ttl := range []string{`null`, `""`, `"0s"`} {
		w.do(t, http.MethodPost, "/v1/tokens", `{"policies":["admin"],"ttl":`+ttl+`}`, http.StatusBadRequest, nil)
	}
}
