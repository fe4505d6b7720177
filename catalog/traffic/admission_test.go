package traffic_test

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

func policyWith(t *testing.T, name, fields string) (p traffic.ServicePolicy) {
	t.Helper()
	if err := json.Unmarshal([]byte(`{"name":"`+name+`",`+fields+`}`), &p); err != nil {
		t.Fatal(err)
	}
	return p
}

func TestAdmissionIsValidated(t *testing.T) {
	t.Parallel()
	const limit = `"rate_limit_service":{"service":"rls","domain":"d","descriptors":`
	for fields, want := range map[string]string{
		`"ext_authz":{"service":"ns/opa","port":"grpc","timeout":"1s","paths":["/a/*"]}`: "",
		`"ext_authz":{"address":"[::1]:9191"},"filters":[{"name":"a"},{"name":"a"}]`:     "",
		limit + `[{"entries":[{"key":"k","from":"path"}]}]}`:                             "",

		`"ext_authz":{}`: "ext_authz: specify either",
		`"ext_authz":{"service":"opa","address":"127.0.0.1:1"}`:     "ext_authz: specify either",
		`"ext_authz":{"address":"192.0.2.1:9191"}`:                  "ext_authz.address",
		`"ext_authz":{"address":"localhost:9191"}`:                  "ext_authz.address",
		`"ext_authz":{"address":"127.0.0.1:1","port":"grpc"}`:       "ext_authz.port",
		`"ext_authz":{"service":"opa","timeout":"1m"}`:              "ext_authz.timeout",
		`"ext_authz":{"service":"opa","paths":["admin"]}`:           "ext_authz.paths[0]",
		`"ext_authz":{"service":"opa","except_paths":["/a/../b"]}`:  "ext_authz.except_paths[0]",
		`"filters":[{"name":"No"}]`:                                 "filters[0].name",
		limit + `[]}`:                                               "rate_limit_service.descriptors: missing",
		limit + `[{"entries":[{"key":"k"}]}]}`:                      "entries[0]: specify exactly one of",
		limit + `[{"entries":[{"key":"k","from":"sorce"}]}]}`:       `did you mean "source"`,
		limit + `[{"entries":[{"key":"k","header":"mesh-rule"}]}]}`: "entries[0].header",
	} {
		if err := policyWith(t, "api", fields).Validate(); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", fields, err, want)
		}
	}
}

func TestAdmissionIsReviewed(t *testing.T) {
	t.Parallel()
	service := func(name string, protocol catalog.Protocol) traffic.Specs {
		return traffic.Specs{Service: catalog.Service{Name: name, Ports: []catalog.ServicePort{{Name: "main", Protocol: protocol}}}}
	}
	loop := service("loop", catalog.ProtocolGRPC)
	loop.Policy = policyWith(t, "loop", `"ext_authz":{"service":"api"}`)
	all := map[string]traffic.Specs{
		"api": service("api", catalog.ProtocolGRPC), "opa": service("opa", catalog.ProtocolGRPC), "web": service("web", catalog.ProtocolHTTP), "loop": loop,
	}
	for fields, want := range map[string]string{
		`"ext_authz":{"service":"opa","ports":["main"]}`: "",
		`"ext_authz":{"service":"opa","ports":["mian"]}`: `api has no port "mian"`,
		`"filters":[{"name":"a","ports":["mian"]}]`:      `api has no port "mian"`,
		`"ext_authz":{"service":"nobody"}`:               "service nobody does not exist",
		`"ext_authz":{"service":"web"}`:                  "declared as http",
		`"ext_authz":{"service":"api"}`:                  "infinite loop",
		`"ext_authz":{"service":"loop"}`:                 "infinite loop",
	} {
		found := policyWith(t, "api", fields).Review(func(n catalog.Name) traffic.Specs { return all[n.Name] }).Errors
		if (len(found) == 0) != (want == "") || len(found) > 0 && !strings.Contains(found[0].Error(), want) {
			t.Errorf("%s: %v, want %q", fields, found, want)
		}
	}
}

func TestAuthorizerPathThatLooksLikeAPrefix(t *testing.T) {
	t.Parallel()
	policy := policyWith(t, "api", `"ext_authz":{"address":"127.0.0.1:1","paths":["/","/login","/a/*","/admin/"]}`)
	found := catalog.FieldErrors(policy.CheckAuthorizedPaths())
	if len(found) != 1 || !strings.Contains(found[0].Error(), `use "/admin/*"`) {
		t.Errorf("%v", found)
	}
}
