package docs_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/repo/docs"
	"github.com/meshd/meshd/tests/testutil/check"
)

var metricIdentifier = regexp.MustCompile(`^[a-z][a-z0-9_]*[a-z]$`)

// sourceFiles returns the contents of the non-test Go files in and below dir.
func sourceFiles(t *testing.T, dir string) (sources []string) {
	t.Helper()

	root := os.DirFS("../../..")
	check.NoError(t, fs.WalkDir(root, dir, func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.Name() == "testdata", entry.Name() == "node_modules":
			return fs.SkipDir
		case strings.HasSuffix(path, ".go") && !strings.HasSuffix(path, "_test.go"):
			sources = append(sources, string(check.Must(fs.ReadFile(root, path))))
		}

		return nil
	}))

	return sources
}

// findInSource returns the first capture group of each match in and below dir. It finds constants, which reflection can't list.
func findInSource(t *testing.T, pattern, dir string) (values []string) {
	t.Helper()

	expression := regexp.MustCompile(pattern)
	for _, source := range sourceFiles(t, dir) {
		for _, match := range expression.FindAllStringSubmatch(source, -1) {
			values = append(values, match[1])
		}
	}

	if len(values) == 0 {
		t.Fatalf("nothing in %s matches %s", dir, pattern)
	}

	return values
}

// metricRows returns the labels and help text of each metric. It reads the source, because a scrape omits every metric that has no
// series at that moment.
func metricRows(t *testing.T) docs.Rows {
	t.Helper()

	rows := docs.Rows{}
	fullName := regexp.MustCompile(`"(mesh_\w*[a-z])"`)

	for dir, prefix := range map[string]string{"agent": "mesh_agent_", "server": "mesh_server_", "proxy": "mesh_"} {
		for _, source := range sourceFiles(t, dir) {
			if !strings.Contains(source, "client_golang/prometheus") {
				continue
			}

			scanner := metricScanner{prefix: prefix, rows: rows, variables: map[string]ast.Expr{}}
			file := check.Must(parser.ParseFile(token.NewFileSet(), "", source, parser.SkipObjectResolution))
			ast.Inspect(file, scanner.visit)

			for _, match := range fullName.FindAllStringSubmatch(source, -1) {
				if rows[match[1]] == nil {
					t.Errorf("can't read the definition of %s: pass its name and help text as literals in one call", match[1])
				}
			}
		}
	}

	return rows
}

// metricScanner finds the metrics of one file. A definition is a call whose string literals are a name, followed by label names and one
// help text in any order.
type metricScanner struct {
	prefix string // added by the component's helper functions
	rows   docs.Rows
	// variables holds the latest list of labels or helper function that was assigned to each name.
	variables map[string]ast.Expr
}

func (s metricScanner) visit(node ast.Node) bool {
	switch node := node.(type) {
	case *ast.AssignStmt:
		for i, value := range node.Rhs {
			if name, ok := node.Lhs[i].(*ast.Ident); ok {
				s.variables[name.Name] = value
			}
		}
	case *ast.CallExpr:
		s.addDefinition(node)
	}

	return true
}

func (s metricScanner) addDefinition(call *ast.CallExpr) {
	literals := s.literals(call.Args...)

	helpIndex := slices.IndexFunc(literals, func(text string) bool { return strings.Contains(text, " ") && strings.HasSuffix(text, ".") })
	if helpIndex < 1 || !metricIdentifier.MatchString(literals[0]) {
		return
	}

	name := literals[0]
	if !strings.HasPrefix(name, "mesh_") {
		name = s.prefix + name
	}

	labels := slices.Concat(s.helperLabels(call), literals[1:helpIndex], literals[helpIndex+1:])
	s.rows[name] = []string{codeList(labels...), literals[helpIndex]}
}

// literals returns the strings in expressions, including those in composite literals and in variables that hold one.
func (s metricScanner) literals(expressions ...ast.Expr) (texts []string) {
	for _, expression := range expressions {
		switch expression := expression.(type) {
		case *ast.BasicLit:
			if expression.Kind == token.STRING {
				texts = append(texts, check.Must(strconv.Unquote(expression.Value)))
			}
		case *ast.CompositeLit:
			texts = append(texts, s.literals(expression.Elts...)...)
		case *ast.KeyValueExpr:
			texts = append(texts, s.literals(expression.Key, expression.Value)...)
		case *ast.Ident:
			if list, ok := s.variables[expression.Name].(*ast.CompositeLit); ok {
				texts = append(texts, metricScanner{}.literals(list)...)
			}
		}
	}

	return texts
}

// helperLabels returns the labels that a local helper function adds to each metric that it creates.
func (s metricScanner) helperLabels(call *ast.CallExpr) (labels []string) {
	name, ok := call.Fun.(*ast.Ident)
	if !ok || s.variables[name.Name] == nil {
		return nil
	}

	for node := range ast.Preorder(s.variables[name.Name]) {
		if literal, ok := node.(*ast.BasicLit); ok {
			labels = append(labels, s.literals(literal)...)
		}
	}

	return slices.DeleteFunc(labels, func(text string) bool { return !metricIdentifier.MatchString(text) })
}
