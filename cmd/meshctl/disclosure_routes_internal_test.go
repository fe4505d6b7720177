package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

// An apiOperation is a route in the OpenAPI document, which the server generates from its route table.
type apiOperation struct {
	Description string `json:"description"`
	Parameters  []struct {
		Name   string `json:"name"`
		In     string `json:"in"`
		Schema struct {
			Type string `json:"type"`
		} `json:"schema"`
	} `json:"parameters"`
}

// routeProbes returns requests for every route that only reads: each path and body, and each value of each parameter.
func routeProbes(m *sharedMesh) (probes []probe) {
	api := newRawClient(m)

	var document struct {
		Paths map[string]map[string]apiOperation `json:"paths"`
	}
	described := api.send(m.shopToken.Secret, http.MethodGet, "/v1/openapi.json", "")
	check.NoError(m.t, json.NewDecoder(strings.NewReader(described.output)).Decode(&document))

	objects, bodies, values := objectPaths(m), requestBodies(m), parameterValues()

	for pattern, operations := range document.Paths {
		for method, operation := range operations {
			method = strings.ToUpper(method)
			route := method + " " + pattern

			// Logins take no token, and this mesh has no identity provider.
			writes := method != http.MethodGet && (strings.Contains(operation.Description, "write") || pattern == "/v1/logout")
			if writes || method == http.MethodPost && strings.HasPrefix(pattern, "/v1/login/") {
				continue
			}

			paths := expandPattern(pattern, objects)
			if method == http.MethodGet {
				bodies[route] = []string{""}
			}

			queries, missing := queriesOf(pattern, operation, values)
			if len(paths) == 0 || len(bodies[route]) == 0 || len(missing) > 0 {
				m.t.Errorf("%s needs input: add it to objectPaths, requestBodies or parameterValues %q", route, missing)
			}

			for _, path := range paths {
				for _, query := range queries {
					for _, body := range bodies[route] {
						probes = append(probes, api.probes(route, path+"?"+query, body)...)
					}
				}
			}
		}
	}

	return probes
}

// objectPaths returns the paths of all objects, and of a typo for each resource, by the prefix of their routes.
func objectPaths(m *sharedMesh) map[string][]string {
	ctx := m.t.Context()
	objects := map[string][]string{
		"/v1/debug/":     {"config"},
		"/v1/drills/":    knownServices(),
		"/v1/explain/":   m.errorIDs(ctx),
		"/v1/incidents/": m.incidentIDs(ctx),
		"/v1/tokens/":    {m.shopToken.Token.Accessor, m.infraToken.Token.Accessor},
	}

	for _, kind := range client.Kinds() {
		prefix := "/v1/" + kind.Collection() + "/"
		for _, item := range check.Must(m.admin.List(ctx, kind, client.Selection{})).Items {
			name := strings.Join(item.Ref.Parts, "/")
			objects[prefix] = append(objects[prefix], name, name+"x")
		}
	}

	return objects
}

// expandPattern replaces the placeholders of a route's pattern.
func expandPattern(pattern string, objects map[string][]string) (paths []string) {
	prefix, rest, found := strings.Cut(pattern, "{")
	if !found {
		return []string{pattern}
	}

	suffix := rest[strings.LastIndex(rest, "}")+1:]
	for _, name := range objects[prefix] {
		paths = append(paths, prefix+name+suffix)
	}

	return paths
}

// parameterValues returns the values to try for each query parameter that isn't a boolean. A parameter that can only
// narrow a response has none.
func parameterValues() map[string][]string {
	services := append(knownServices(), "infra/*")
	values := map[string][]string{
		"src": services, "dst": services, "service": services, "callers_of": services, "source": services, "destination": services,

		"by":        {"edge", "service", "call", "endpoint", "status", "instance", "site", "time", "cut"},
		"limit":     {"1"}, // the continue value may name the next item
		"namespace": {"shop", "infra", "hush-namespacf"},
		"node":      {"shared", "hush-nodf"},
		"q":         {"hush", "api", "infra", "~."},
		"refers_to": {"node/shared", "node/hush-nodf", "label/hush-labem"},
		"since":     {time.Now().Add(-48 * time.Hour).UTC().Format(time.RFC3339)},
	}

	for name := range strings.FieldsSeq(`after continue generation interval kind label max_stale method outcome path port prefix
		request_id revision server sort state status step trace_id trust_domain until wait who`) {
		values[name] = nil
	}

	return values
}

// queriesOf returns a route's query strings, and the parameters that have no entry in values.
func queriesOf(pattern string, operation apiOperation, values map[string][]string) (queries, missing []string) {
	required := map[string]url.Values{
		"/v1/rollout":                {"revision": {"1"}, "service": {"api"}},
		"/v1/intentions/enforcement": {"revision": {"1"}, "source": {"shop/web"}, "destination": {"shop/*"}},
		"/v1/search":                 {"q": {"e"}},
		"/v1/top":                    {"interval": {"500ms"}},
	}[pattern]

	queries = []string{required.Encode()}

	for _, parameter := range operation.Parameters {
		tried, listed := values[parameter.Name]

		switch {
		case parameter.In != "query", parameter.Name == "stale":
			continue
		case parameter.Schema.Type == "boolean":
			tried = []string{"true"}
		case !listed:
			missing = append(missing, parameter.Name)
		}

		for _, value := range tried {
			query := url.Values{}
			maps.Copy(query, required)
			query.Set(parameter.Name, value)
			queries = append(queries, query.Encode())
		}
	}

	return queries, missing
}

// requestBodies returns the bodies to try for each POST route that only reads.
func requestBodies(m *sharedMesh) map[string][]string {
	encode := func(value any) string { return string(check.Must(json.Marshal(value))) }

	calls := []string{encode(client.AccessRequest{Source: "shop/web", Destination: "infra/archive", Port: "unknown"})}
	for _, call := range knownCalls() {
		words := append(strings.Fields(call), "", "")
		calls = append(calls, encode(client.AccessRequest{Source: words[0], Destination: words[1], Method: words[2], Path: words[3]}))
	}

	return map[string][]string{
		"POST /v1/explain":          calls,
		"POST /v1/intentions/check": calls,
		"POST /v1/intentions/plan": {
			`{"intentions": [{"source": "*", "destination": "shop/api", "action": "deny"}], "only": true}`,
			`{"intentions": [{"source": "*", "destination": "infra/ledger", "action": "deny"}]}`,
			`{"prune": "hush-set"}`,
		},
		"POST /v1/preview": {
			`{"resources": [{"kind": "intention", "spec": {"source": "*", "destination": "shop/api", "action": "deny"}}]}`,
			`{"resources": [{"kind": "intention", "spec": {"source": "*", "destination": "infra/ledger", "action": "deny"}}]}`,
			`{"delete": [{"kind": "set", "parts": ["hush-set"]}], "prune": true}`,
		},
		"POST /v1/can-i": {
			`{"verb": "read", "kind": "service", "namespace": "infra", "name": "vault"}`,
			encode(client.CanRequest{Verb: "write", Kind: "service", Namespace: "infra", Name: "vault", Accessor: m.infraToken.Token.Accessor}),
		},
		"POST /v1/export": {`{"resources": [{"kind": "service", "spec": {"namespace": "infra", "name": "archive"}}], "import": true}`},
		"POST /v1/parse":  {encode(client.Manifest{Name: "shop.yaml", Text: string(check.Must(os.ReadFile(shopManifest)))})},
	}
}

// A rawClient returns responses exactly as the server sent them, including the fields that the SDK doesn't know.
type rawClient struct {
	mesh *sharedMesh
	http *http.Client
}

func newRawClient(m *sharedMesh) rawClient {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(check.Must(os.ReadFile(m.rootsFile)))

	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots, ServerName: "localhost"}, ForceAttemptHTTP2: true}
	m.t.Cleanup(transport.CloseIdleConnections)

	return rawClient{mesh: m, http: &http.Client{Transport: transport, Timeout: check.Timeout}}
}

// probes returns a request with team shop's token, and its control.
func (c rawClient) probes(route, target, body string) (probes []probe) {
	method, _, _ := strings.Cut(route, " ")
	streams := slices.ContainsFunc([]string{"/v1/tap?", "/v1/top?", "watch=", "follow="}, func(part string) bool {
		return strings.Contains(target, part)
	})

	for asAdmin, token := range map[bool]string{false: c.mesh.shopToken.Secret, true: c.mesh.adminToken.Secret} {
		probes = append(probes, probe{
			subject: route, input: method + " " + target + " " + body, asAdmin: asAdmin, waits: streams,
			run: func() probeResult { return c.send(token, method, target, body) },
		})
	}

	return probes
}

func (c rawClient) send(token, method, target, body string) probeResult {
	ctx, cancel := context.WithCancel(c.mesh.t.Context())
	defer cancel()

	address := "https://" + c.mesh.Servers[0].Address() + target
	request := check.Must(http.NewRequestWithContext(ctx, method, address, strings.NewReader(body)))
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("Authorization", "Bearer "+token)

	response, err := c.http.Do(request)
	if err != nil {
		c.mesh.t.Error(err)
		return probeResult{}
	}
	defer response.Body.Close() //nolint:errcheck // only read

	if strings.HasPrefix(response.Header.Get("Content-Type"), "text/event-stream") {
		defer time.AfterFunc(streamTime, cancel).Stop()
	}

	text, err := io.ReadAll(response.Body)
	if err != nil && ctx.Err() == nil {
		c.mesh.t.Errorf("%s %s: %v", method, target, err)
	}

	outcomes := map[int]outcome{http.StatusOK: succeeded, http.StatusForbidden: denied}

	return probeResult{output: fmt.Sprintf("%s%v", text, response.Header), outcome: outcomes[response.StatusCode]}
}
