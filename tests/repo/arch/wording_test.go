package arch_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

var (
	// searchCall matches the functions that look for one string in another.
	searchCall = regexp.MustCompile(
		`^(strings|bytes)\.(Contains|Cut\w*|Has\w+|(Last)?Index|Equal\w*|Split\w*|Trim\w+fix|Replace\w*|NewReplacer)$` +
			`|^regexp\.MustCompile$|\.(MatchString|Find\w*String\w*)$`)
	// messageName matches the expressions that usually hold a message.
	messageName = regexp.MustCompile(
		`\.(Error|Message|Output|Cause|Summary|Remedy|Problem|Detail|Advice|Missing)\b|\.Text$|^(message|warning|problem|cause|why)$`)
	// phrase matches two words, or the arrow before a remedy.
	phrase = regexp.MustCompile(`[a-z]:? [a-z]{2}|→`)
)

// TestNoCodeReadsMessages fails if production code searches or compares the text of a message, except as listed in wording.txt.
// It goes by names and literals, not by data flow.
func TestNoCodeReadsMessages(t *testing.T) {
	t.Parallel()

	tree, err := loadCheckout()
	if err != nil {
		t.Fatal(err)
	}

	used := readWordingExceptions(t)
	for _, f := range tree.Files {
		isTestCode := f.Test || strings.HasPrefix(f.Path, "tests/") || strings.Contains(f.Path, "test/")
		if isTestCode || f.Generated {
			continue
		}

		for _, decl := range f.Syntax.Decls {
			place := f.Path
			if function, ok := decl.(*ast.FuncDecl); ok {
				place += ":" + function.Name.Name
			}

			for _, found := range messageReads(decl) {
				if _, ok := used[place]; !ok {
					t.Errorf("%s depends on wording in %s; use a typed error or a code, or see wording.txt", place, types.ExprString(found))
				}
				used[place] = true
			}
		}
	}

	for place, isUsed := range used {
		if !isUsed {
			t.Errorf("%s no longer reads a message: remove it from wording.txt", place)
		}
	}
}

func TestMessageReads(t *testing.T) {
	t.Parallel()

	for code, want := range map[string]bool{
		`strings.Contains(err.Error(), "EOF")`:        true,
		`strings.HasPrefix(s, ErrQuery.Error())`:      true,
		`strings.Cut(p.Text, ": ")`:                   true,
		`strings.Contains(s, "is not responding")`:    true,
		`pattern.FindStringSubmatch(f.Cause)`:         true,
		`regexp.MustCompile("has no instances")`:      true,
		`s == "no answer"`:                            true,
		`err.Error() != "EOF"`:                        true,
		`func() { switch s { case "no answer": } }`:   true,
		`a.Error != ""`:                               false,
		`err.Error() != last`:                         false,
		`r.Reason == "connect-failed"`:                false,
		`strings.ReplaceAll(err.Error(), "\n", "; ")`: false,
	} {
		expr, err := parser.ParseExpr(code)
		if err != nil {
			t.Fatal(err)
		}

		got := len(messageReads(expr)) > 0
		if got != want {
			t.Errorf("%s: got %t, want %t", code, got, want)
		}
	}
}

// readWordingExceptions returns the places in wording.txt, each mapped to false.
func readWordingExceptions(t *testing.T) map[string]bool {
	t.Helper()

	data, err := os.ReadFile("wording.txt")
	if err != nil {
		t.Fatal(err)
	}

	places := map[string]bool{}
	for line := range strings.Lines(string(data)) {
		words := strings.Fields(line)
		switch {
		case len(words) == 0 || words[0] == "#":
		case len(words) == 1:
			t.Errorf("wording.txt: %s needs a reason", words[0])
		default:
			places[words[0]] = false
		}
	}

	return places
}

func messageReads(root ast.Node) (found []ast.Expr) {
	for node := range ast.Preorder(root) {
		switch node := node.(type) {
		case *ast.CallExpr:
			if searchesMessage(node) {
				found = append(found, node)
			}
		case *ast.BinaryExpr:
			compares := node.Op == token.EQL || node.Op == token.NEQ
			isOperation := strings.HasSuffix(types.ExprString(node.X), ".Op") // net.OpError.Op is a code, even if it has two words
			if compares && !isOperation && (isPhrase(node.Y) || isMessage(node.X) && stringValue(node.Y) != "") {
				found = append(found, node)
			}
		case *ast.CaseClause:
			for _, value := range node.List {
				if isPhrase(value) {
					found = append(found, value)
				}
			}
		}
	}

	return found
}

func searchesMessage(call *ast.CallExpr) bool {
	splitsLines := len(call.Args) > 1 && stringValue(call.Args[1]) == "\n"
	if splitsLines || !searchCall.MatchString(types.ExprString(call.Fun)) {
		return false
	}

	return slices.ContainsFunc(call.Args, isMessage) || slices.ContainsFunc(call.Args, isPhrase)
}

func isMessage(e ast.Expr) bool { return messageName.MatchString(types.ExprString(e)) }

func isPhrase(e ast.Expr) bool { return phrase.MatchString(stringValue(e)) }

// stringValue returns the value of a string literal, which may be converted to bytes, or "".
func stringValue(e ast.Expr) string {
	if call, ok := e.(*ast.CallExpr); ok && types.ExprString(call.Fun) == "[]byte" {
		e = call.Args[0]
	}

	literal, ok := e.(*ast.BasicLit)
	if !ok {
		return ""
	}

	value, _ := strconv.Unquote(literal.Value) // empty for a number

	return value
}
