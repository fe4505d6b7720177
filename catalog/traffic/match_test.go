package traffic_test

import (
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog/traffic"
)

// TestEveryConditionCounts: a field that one function of match.go forgets compiles, and its rule may then take all requests.
func TestEveryConditionCounts(t *testing.T) {
	t.Parallel()
	unmet := map[string]string{ // by web's GET of http://api/
		"hosts": `["other"]`, "path": `"/other"`, "path_prefix": `"/other"`, "path_regex": `"/other"`, "methods": `["OTHER"]`,
		"headers": `[{ name = "other", present = true }]`, "query": `[{ name = "other", present = true }]`, "sources": `["other"]`,
	}
	const fault = `fault = { status = 503, for = "1m" }`
	for field := range reflect.TypeFor[traffic.Match]().Fields() {
		key, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		if unmet[key] == "" {
			t.Errorf("%s: add a value to this test", key)
			continue
		}
		s := specs(t, "", "{ match = { "+key+" = "+unmet[key]+" }, "+fault+" }")
		request := traffic.Request{Method: "GET", Host: "api", Path: "/", Headers: headers{}}
		if choice, _ := compile(t, s).Decide(&request, empty(0)); choice.Action.Index == 0 {
			t.Errorf("%s: the rule matches; see needsHTTP and mismatch", key)
		}
		if text := s.Route.Rules[0].String(); !strings.Contains(strings.ToLower(text), "other") {
			t.Errorf("%s: the rule is shown as %q; see text", key, text)
		}
		if specs(t, "", "{ "+fault+" }").StatusAfter(s.Route, time.Now()).FaultEnds[0].IsZero() {
			t.Errorf("%s: the rule is taken for one without conditions; see covers", key)
		}
	}
}
