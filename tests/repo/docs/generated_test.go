package docs_test

import (
	"encoding/json"
	"flag"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"

	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/server/api"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/repo/docs"
	"github.com/meshd/meshd/tests/testutil/check"
)

var update = flag.Bool("update", false, "regenerate the tables in docs/reference")

// TestGeneratedTables compares the generated tables with the code. Like TestGeneratedFlags, it isn't parallel, because -update writes
// pages that other tests read.
func TestGeneratedTables(t *testing.T) {
	routes, resources, apiErrors := apiRows(t)
	checkTable(t, "api.md", "routes", routes)
	checkTable(t, "api.md", "resource routes", resources)
	checkTable(t, "api.md", "error codes", apiErrors)

	checkTable(t, "metrics.md", "metrics", metricRows(t))
	checkTable(t, "errors.md", "HTTP errors", httpErrorRows())

	for _, table := range []struct {
		page, name, dir, pattern string
		columns                  int
	}{
		{"errors.md", "exit codes", "cmd/meshctl/cli", `\bExit\w+ += (\d+)`, 1},
		{"metrics.md", "reasons", "proxy/dataplane", ` Reason += "(.+?)"`, 1},
		{"intentions.md", "reasons", "intentions", ` Reason += "([a-z-]+)"`, 1},
		{"gateways.md", "reasons", "proxy/ingress", ` Cause += "(.+?)"`, 2},
		{"traffic.md", "ejection reasons", "proxy/balance", ` Reason += "(.+?)"`, 1},
		{"traffic.md", "retry reasons", "proxy/dataplane", `\bwhy[A-Z]\w+ += "(.+?)"`, 1},
	} {
		rows := docs.Rows{}
		for _, value := range findInSource(t, table.pattern, table.dir) {
			rows[value] = slices.Repeat([]string{docs.Handwritten}, table.columns)
		}

		checkTable(t, table.page, table.name, rows)
	}
}

// TestGeneratedFlags compares the tables of flags with the help of meshd and mesh-proxy. Commands that share a table are listed together.
func TestGeneratedFlags(t *testing.T) {
	programs := build(t, os.DirFS("../../.."))

	for _, commands := range [][]string{
		{"meshd server", "meshd server fingerprint", "meshd server recover", "meshd agent"},
		{"meshd server admit"},
		{"meshd sidecar kubernetes", "meshd sidecar ecs"},
		{"meshd health"},
		{"meshd pre-shutdown"},
		{"meshd dev"},
		{"mesh-proxy"},
	} {
		rows := docs.Rows{}
		for _, command := range slices.Backward(commands) {
			maps.Copy(rows, flagRows(t, programs, command))
		}

		checkTable(t, "configuration.md", commands[0], rows)
	}

	for _, command := range []string{"meshd init", "meshd join"} {
		rows := flagRows(t, programs, command)

		// The page describes these once for all setup commands.
		for _, shared := range []string{"--dry-run", "--force", "--output", "--timeout", "--undo"} {
			delete(rows, shared)
		}

		checkTable(t, "setup.md", command, rows)
	}
}

// checkTable fails if a table is out of date, or rewrites it with -update.
func checkTable(t *testing.T, page, name string, rows docs.Rows) {
	t.Helper()

	if len(rows) == 0 {
		t.Fatalf("%s: found no rows for %q in the code", page, name)
	}

	path := "../../../docs/reference/" + page
	got := string(check.Must(os.ReadFile(path)))

	want, err := docs.UpdateTables(got, name, rows)
	if err != nil {
		t.Fatalf("%s: %v", page, err)
	}

	if *update {
		check.NoError(t, os.WriteFile(path, []byte(want), 0o600))
	} else if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("%s is out of date; run make docs (-want +got):\n%s", page, diff)
	}

	if strings.Contains(want, docs.Handwritten) {
		t.Errorf("%s: replace each %q with a description", page, docs.Handwritten)
	}
}

// flagRows returns the default and description of each flag in a command's help, as printed by cobra or package flag.
func flagRows(t *testing.T, programs docs.Programs, command string) docs.Rows {
	t.Helper()

	args := strings.Fields(command + " --help")
	help, err := exec.CommandContext(t.Context(), filepath.Join(programs.Dir, args[0]), args[1:]...).CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v\n%s", command, err, help)
	}

	rows := docs.Rows{}
	entry := regexp.MustCompile(`(?m)^ +(?:-\w, )?--?([a-z][a-z-]+)(?:[ []\S+)?\s{2,}(.+?)(?: \(default(?: "?(.+?)"?|: (.+))\))?$`)

	for _, match := range entry.FindAllStringSubmatch(string(help), -1) {
		name, usage, literalDefault, describedDefault := match[1], match[2], match[3], match[4]
		if literalDefault != "" {
			describedDefault = codeList(literalDefault)
		}

		rows["--"+name] = []string{describedDefault, strings.ToUpper(usage[:1]) + usage[1:] + "."}
	}

	delete(rows, "--help")

	return rows
}

// httpErrorRows returns the HTTP and gRPC status of each mesh-error code that a client can receive.
func httpErrorRows() docs.Rows {
	rows := docs.Rows{}
	wordBoundary := regexp.MustCompile(`([a-z])([A-Z])`)

	for reason := l7.BadRequest; l7.ParseReason(reason.String()) == reason; reason++ {
		if reason.Status() == 0 {
			continue
		}

		grpcStatus := wordBoundary.ReplaceAllString(codes.Code(reason.GRPC()).String(), "${1}_$2")
		statuses := strconv.Itoa(reason.Status()) + ", " + strings.ToUpper(grpcStatus)
		rows[reason.String()] = []string{statuses, docs.Handwritten, docs.Handwritten}
	}

	return rows
}

// apiOperation is the part of an OpenAPI operation that the reference shows.
type apiOperation struct {
	Summary     string
	Description string
	Responses   map[string]struct{ Description string }
}

func (o apiOperation) permission() string {
	text := strings.TrimSuffix(strings.TrimPrefix(o.Description, "Requires "), ".")
	if strings.Contains(text, ":") {
		return codeList(text)
	}

	return text
}

// description returns the summary, and the errors that not every route can return. The page says once that a
// resource in the path may not exist.
func (o apiOperation) description(path string) string {
	var errorCodes []string
	for _, status := range []string{"404", "409"} {
		isImplied := status == "404" && strings.Contains(path, "{")
		if response, ok := o.Responses[status]; ok && !isImplied {
			errorCodes = append(errorCodes, response.Description)
		}
	}

	if len(errorCodes) == 0 {
		return o.Summary + "."
	}

	return o.Summary + ". Errors: " + codeList(errorCodes...) + "."
}

// apiRows converts the server's OpenAPI document to tables. The four standard routes of a resource kind share one row.
func apiRows(t *testing.T) (routes, resources, errorCodes docs.Rows) {
	t.Helper()

	recorder := httptest.NewRecorder()
	handler := api.New(api.Config{State: &state.State{}}).Handler(true)
	handler.ServeHTTP(recorder, httptest.NewRequest(http.MethodGet, "/v1/openapi.json", nil))

	var document struct {
		Paths map[string]map[string]apiOperation
	}
	check.NoError(t, json.Unmarshal(recorder.Body.Bytes(), &document))

	routes, resources = docs.Rows{}, docs.Rows{}
	errorCodes = docs.Rows{"method_not_allowed": {"405", docs.Handwritten}} // No operation returns it.

	for path, operations := range document.Paths {
		collection, _, _ := strings.Cut(path, "/{")
		isResource := strings.HasPrefix(document.Paths[collection]["get"].Summary, "List or watch ")

		for method, operation := range operations {
			for status, response := range operation.Responses {
				if status != "200" {
					errorCodes[response.Description] = []string{status, docs.Handwritten}
				}
			}

			switch {
			case isResource && path == collection:
			case isResource && strings.HasSuffix(path, "}"):
				kind := strings.Replace(operations["get"].permission(), ":read", "", 1)
				resources[path] = []string{kind, docs.Handwritten}
			default:
				routes[strings.ToUpper(method)+" "+path] = []string{operation.permission(), operation.description(path)}
			}
		}
	}

	return routes, resources, errorCodes
}

// codeList formats values as a comma-separated list of Markdown code spans.
func codeList(values ...string) string {
	if len(values) == 0 {
		return ""
	}

	return "`" + strings.Join(values, "`, `") + "`"
}
