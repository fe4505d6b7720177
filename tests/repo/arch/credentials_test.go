package arch_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// eachDeclaration calls visit for every top-level declaration of the product's handwritten code.
func eachDeclaration(t *testing.T, visit func(file string, decl ast.Decl, fset *token.FileSet)) {
	t.Helper()
	tree, err := loadCheckout()
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range tree.Files {
		if file.Test || file.Generated || strings.HasPrefix(file.Path, "tests/") || strings.Contains(file.Path, "test/") {
			continue
		}
		for _, decl := range file.Syntax.Decls {
			visit(file.Path, decl, tree.Positions)
		}
	}
}

func parseDeclaration(t *testing.T, source string) ast.Decl {
	t.Helper()
	parsed, err := parser.ParseFile(token.NewFileSet(), "", "package p\n"+source, 0)
	if err != nil {
		t.Fatal(err)
	}
	return parsed.Decls[0]
}

var (
	rawPEM  = regexp.MustCompile(`\.(LoadX509KeyPair|X509KeyPair|AppendCertsFromPEM|SetupTLSConfig)\(`)
	rawRead = regexp.MustCompile(`^(os\.(ReadFile|Open|Getenv|LookupEnv)\(|io\.ReadAll\(.*\.(In|Stdin)\b)`)
	// credentialName matches the names and strings in a function that handles credentials.
	credentialName = regexp.MustCompile(`(?i:token|secret|password|credential|cert|jwt|roots|key_?file|ca_?file|cluster_?key|private_?key)|^pem$|PEM`)
)

// rawCredentialRead returns the call by which a declaration seems to read a credential without package credential.
func rawCredentialRead(decl ast.Decl) string {
	var parse, read string
	var names []string
	ast.Inspect(decl, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.CallExpr:
			if call := types.ExprString(n); rawPEM.MatchString(call) {
				parse = call
			} else if rawRead.MatchString(call) {
				read = call
			}
		case *ast.Ident:
			names = append(names, n.Name)
		case *ast.BasicLit:
			names = append(names, n.Value)
		}
		return true
	})
	if parse == "" && read != "" && slices.ContainsFunc(names, credentialName.MatchString) {
		return read
	}
	return parse
}

// TestOneCredentialReader keeps every token, key and certificate going through internal/credential.
func TestOneCredentialReader(t *testing.T) {
	t.Parallel()
	// These files and functions have such names in them, and read something else.
	exempt := map[string]string{
		"agent/capture/unit_hook.go AnnounceUnit":   "a binary key that the agent generates",
		"ca/clusterkey.go ReadClusterKeys":          "opens the file to check its mode, and passes it to credential.Read",
		"cmd/meshctl/internal/operator/snapshot.go": "snapshots",
		"server/backup/keeper.go":                   "snapshots",
		"server/keyring/ring.go readCopy":           "the server's own record of key IDs",
		"server/internal/signer/leaf.go kept":       "the server's own encrypted state",
	}
	eachDeclaration(t, func(file string, decl ast.Decl, _ *token.FileSet) {
		name := file
		if fn, ok := decl.(*ast.FuncDecl); ok {
			name += " " + fn.Name.Name
		}
		if call := rawCredentialRead(decl); call != "" && exempt[name]+exempt[file] == "" && !strings.HasPrefix(file, "internal/credential/") {
			t.Errorf("%s calls %s: use internal/credential, or add an exemption if no user supplies this data", name, call)
		}
	})
	for source, want := range map[string]bool{
		`func f() { os.ReadFile(c.TokenFile) }`:      true,
		`func readPassword(p string) { os.Open(p) }`: true,
		`func f() { os.Getenv("MESH_TOKEN") }`:       true,
		`func f() { secret, _ := io.ReadAll(a.In) }`: true,
		`func f() { tls.LoadX509KeyPair(a, b) }`:     true,
		`func f() { os.ReadFile("/proc/stat") }`:     false,
		`func f() { credential.Token(c.TokenFile) }`: false,
	} {
		if got := rawCredentialRead(parseDeclaration(t, source)); (got != "") != want {
			t.Errorf("%s: found %q", source, got)
		}
	}
}
