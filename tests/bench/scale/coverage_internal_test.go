package main

import (
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

// findAll returns the first group of each match in a file of the repository.
func findAll(t *testing.T, path, pattern string) (found []string) {
	t.Helper()

	text, err := os.ReadFile("../../../" + path)
	check.NoError(t, err)
	for _, match := range regexp.MustCompile(pattern).FindAllStringSubmatch(string(text), -1) {
		found = append(found, match[1])
	}
	if len(found) < 10 {
		t.Fatalf("%s has only these matches of %s: %q", path, pattern, found)
	}

	return found
}

// An inventory has the product's commands and routes. The reference pages that it reads are generated, and other tests keep them current.
type inventory struct {
	commands []string
	routes   map[endpoint][]string
}

func readInventory(t *testing.T) inventory {
	t.Helper()

	all := inventory{
		commands: findAll(t, "docs/reference/meshctl.md", `(?m)^###+ (meshctl .*)$`),
		routes: map[endpoint][]string{
			serverAPI: findAll(t, "docs/reference/api.md", "(?m)^\\| `([A-Z]+ /v1/[^`]+)` \\|[^|\n]+\\|[^\n]+\\|$"),
			agentAPI:  findAll(t, "docs/reference/api.md", "`([A-Z]+ /v1/agent/[^`]+)`(?:,| \\|)"),
			consulAPI: findAll(t, "agent/consul/consulapi/routes.go", `(?m)^\s+"([A-Z]+ /v1/[^"]+)":`),
		},
	}

	for _, kind := range client.Kinds() {
		collection := "/v1/" + kind.Collection()
		one := collection + "/{" + strings.Join(kind.Parts(), "}/{") + "}"
		all.routes[serverAPI] = append(all.routes[serverAPI], "GET "+collection, "GET "+one, "PUT "+one, "DELETE "+one)
	}

	return all
}

func routeName(to endpoint, route string) string { return string(to) + ": " + route }

// names returns every entry.
func (all inventory) names() []string {
	names := slices.Clone(all.commands)
	for to, routes := range all.routes {
		for _, route := range routes {
			names = append(names, routeName(to, route))
		}
	}
	slices.Sort(names)

	return slices.Compact(names)
}

// usedBy returns the entries that a step runs.
func (all inventory) usedBy(s step) (names []string) {
	switch s := s.(type) {
	case sequence:
		for _, one := range s {
			names = append(names, all.usedBy(one)...)
		}
	case command:
		longest := ""
		for _, name := range all.commands {
			if strings.HasPrefix(s.String()+" ", name+" ") && len(name) > len(longest) {
				longest = name
			}
		}
		names = append(names, longest)
	case request:
		mux := http.NewServeMux()
		for _, route := range slices.Compact(slices.Sorted(slices.Values(all.routes[s.to]))) {
			mux.Handle(route, http.NotFoundHandler())
		}
		method, path, _ := strings.Cut(s.line, " ")
		_, route := mux.Handler(httptest.NewRequest(method, path, nil))
		names = append(names, routeName(s.to, route))
	}

	return names
}

func TestEverythingIsMeasured(t *testing.T) {
	t.Parallel()

	all := readInventory(t)

	measured := map[string]bool{}
	for _, r := range allRows() {
		for _, name := range all.usedBy(r.do) {
			measured[name] = true
		}
	}

	exempt := slices.Concat(slices.Collect(maps.Values(exemptions()))...)
	for _, name := range all.names() {
		if !measured[name] && !slices.Contains(exempt, name) {
			t.Errorf("%q isn't measured: add a row, or list it in exemptions with the reason", name)
		}
	}
	for _, name := range exempt {
		if measured[name] || !slices.Contains(all.names(), name) {
			t.Errorf("%q is measured or no longer exists: remove it from exemptions", name)
		}
	}
}

func TestRowsHaveUniqueNames(t *testing.T) {
	t.Parallel()

	seen := map[string]bool{}
	for _, r := range allRows() {
		if r.name == "" || seen[r.id()] {
			t.Errorf("the row %q needs a name of its own", r.id())
		}
		seen[r.id()] = true
	}
}
