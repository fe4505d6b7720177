package arch_test

import (
	"go/ast"
	"go/token"
	"go/types"
	"regexp"
	"strings"
	"testing"
)

// TestCommandsBoundTheirInput keeps meshctl and meshd from reading a user's file of any size into memory.
func TestCommandsBoundTheirInput(t *testing.T) {
	t.Parallel()

	unbounded := regexp.MustCompile(`^((os|fs)\.ReadFile\(|(io\.ReadAll|bufio\.NewReader)\([\w.]+\.(In|Stdin))`)
	exempt := map[string]string{
		"cmd/meshctl/doctor/system.go":                    "a fixed list of the system's files",
		"cmd/meshctl/internal/host/capture_privileges.go": "a file in /proc",
		"cmd/meshd/setup/accept_verify.go":                "files in /proc",
		"cmd/meshd/setup/install.go":                      "meshd's own programs",
		"cmd/meshd/setup/journal.go":                      "meshd's own journal",
	}

	eachDeclaration(t, func(file string, decl ast.Decl, _ *token.FileSet) {
		isCommand := strings.HasPrefix(file, "cmd/meshctl/") || strings.HasPrefix(file, "cmd/meshd/")
		if !isCommand || exempt[file] != "" {
			return
		}

		for node := range ast.Preorder(decl) {
			if call, ok := node.(*ast.CallExpr); ok && unbounded.MatchString(types.ExprString(call)) {
				t.Errorf("%s calls %s: use internal/inputfile", file, types.ExprString(call))
			}
		}
	})
}
