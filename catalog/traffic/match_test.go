package traffic_test

import (
	"os"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog/traffic"
)

// unmet has a value for each condition that web's GET of http://api/ doesn't meet.
var unmet = map[string]string{
	"hosts": `["other"]`, "path": `"/other"`, "path_prefix": `"/other"`, "path_regex": `"/other"`, "methods": `["OTHER"]`,
	"headers": `[{ name = "other", present = true }]`, "query": `[{ name = "other", present = true }]`, "sources": `["other"]`,
}

// TestEveryConditionCounts: a field that matchFields or mismatch omits still compiles, and its rule may then match all requests.
func TestEveryConditionCounts(t *testing.T) {
	t.Parallel()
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
			t.Errorf("%s: the rule matches; see isSet in conditions.go and mismatch in match.go", key)
		}
		if text := s.Route.Rules[0].String(); !strings.Contains(strings.ToLower(text), "other") {
			t.Errorf("%s: the rule is shown as %q; see text in conditions.go", key, text)
		}
		if specs(t, "", "{ "+fault+" }").StatusAfter(s.Route, time.Now()).FaultEnds[0].IsZero() {
			t.Errorf("%s: the rule is taken for one without conditions; see covers in conditions.go", key)
		}
	}
}

func TestEveryConditionIsDeclared(t *testing.T) {
	t.Parallel()
	manual, err := os.ReadFile("../../docs/reference/traffic.md")
	if err != nil {
		t.Fatal(err)
	}
	eachField[traffic.Match](t, unmet, func(key, _ string) {
		if _, ok := traffic.MatchDescriptions()[key]; !ok {
			t.Errorf("%s: add it to matchFields in conditions.go", key)
		}
		if !strings.Contains(string(manual), "`"+key+"`") {
			t.Errorf("%s: describe it in docs/reference/traffic.md", key)
		}
	})
}

// TestPathConditionsExcludeEachOther: PathRule can express only one condition, so the guards would miss a second one.
func TestPathConditionsExcludeEachOther(t *testing.T) {
	t.Parallel()
	var earlier []string
	eachField[traffic.Match](t, unmet, func(key, value string) {
		condition := key + " = " + value
		if _, ok := specs(t, "", "{ match = { "+condition+" } }").Route.Rules[0].Match.PathRule(); !ok {
			return
		}
		for _, other := range earlier {
			if _, err := parse[traffic.Route]("rules = [{ match = { " + condition + ", " + other + " } }]"); err == nil {
				t.Errorf("%s is accepted together with %s; see validate in conditions.go", condition, other)
			}
		}
		earlier = append(earlier, condition)
	})
}
