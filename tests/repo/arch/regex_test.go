package arch_test

import (
	"go/ast"
	"go/types"
	"slices"
	"strings"
	"testing"
)

// TestOnlyOnePackageCompilesExpressions requires that all code outside internal/regex compiles only
// string literals. Anything else may be a user's text, whose cost must be bounded.
func TestOnlyOnePackageCompilesExpressions(t *testing.T) {
	t.Parallel()
	exempt := map[string]string{
		"catalog/joinrule_platforms.go":      "its callers pass literals",
		"internal/platform/consul/filter.go": "it measures a filter's expressions before bexpr compiles them",
	}
	compilers := map[string][]string{
		`"regexp"`:                        {"Compile", "MustCompile", "Match"},
		`"regexp/syntax"`:                 {"Parse"},
		`"github.com/hashicorp/go-bexpr"`: {"CreateEvaluator", "CreateFilter"},
	}
	tree, err := loadCheckout()
	if err != nil {
		t.Fatal(err)
	}
	literals := 0
	for _, f := range tree.Files {
		if f.Test || exempt[f.Path] != "" || strings.HasPrefix(f.Path, "tests/") || strings.HasPrefix(f.Path, "internal/regex/") {
			continue
		}
		file := f.Syntax
		var prefixes []string
		for _, spec := range file.Imports {
			name := spec.Path.Value[strings.LastIndexAny(spec.Path.Value, "/-")+1:]
			if spec.Name != nil {
				name = spec.Name.Name
			}
			for _, function := range compilers[spec.Path.Value] {
				prefixes = append(prefixes, strings.Trim(name, `"`)+"."+function)
			}
		}
		for node := range ast.Preorder(file) {
			call, ok := node.(*ast.CallExpr)
			if !ok || !slices.ContainsFunc(prefixes, func(p string) bool { return strings.HasPrefix(types.ExprString(call.Fun), p) }) {
				continue
			}
			if literals++; !isLiteral(call.Args[0]) {
				t.Errorf("%s: %s may compile a user's text: use internal/regex", f.Path, types.ExprString(call))
			}
		}
	}
	if literals == 0 {
		t.Error("found no call of regexp.MustCompile, so the search is broken")
	}
}

func isLiteral(e ast.Expr) bool {
	if sum, ok := e.(*ast.BinaryExpr); ok {
		return isLiteral(sum.X) && isLiteral(sum.Y)
	}
	_, ok := e.(*ast.BasicLit)
	return ok
}
