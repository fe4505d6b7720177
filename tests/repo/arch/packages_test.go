package arch_test

import (
	"fmt"
	"go/doc"
	"maps"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/tests/repo/arch"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	packagesPage   = "../../../docs/reference/packages.md"
	packagesMarker = "<!-- The rest of this page is generated from the package comments: make docs -->\n\n"
)

// TestGeneratedPackages compares the table of packages with the package comments.
func TestGeneratedPackages(t *testing.T) {
	t.Parallel()

	page := string(check.Must(os.ReadFile(packagesPage)))
	intro, _, found := strings.Cut(page, packagesMarker)
	if !found {
		t.Fatalf("%s lacks the line %s", packagesPage, packagesMarker)
	}

	want := intro + packagesMarker + packageTable(check.Must(loadCheckout()))
	if *update {
		check.NoError(t, os.WriteFile(packagesPage, []byte(want), 0o600))
	} else if diff := cmp.Diff(want, page); diff != "" {
		t.Errorf("%s is out of date; run make docs (-want +got):\n%s", packagesPage, diff)
	}
}

// packageTable describes each package outside tests with the first sentence of its comment.
func packageTable(tree *arch.Tree) string {
	subject := regexp.MustCompile(`^(Package|Command) \S+ (is )?`)
	docLinks := strings.NewReplacer("[", "`", "]", "`")
	purposes := map[string]string{}

	for _, file := range tree.Files {
		if file.Test || strings.HasPrefix(file.Path, "tests/") {
			continue
		}

		synopsis := new(doc.Package).Synopsis(file.Syntax.Doc.Text())
		if purpose := subject.ReplaceAllString(synopsis, ""); purpose != "" {
			purposes[path.Dir(file.Path)] = docLinks.Replace(strings.ToUpper(purpose[:1]) + purpose[1:])
		}
	}

	var table strings.Builder
	table.WriteString("| package | purpose |\n|---|---|\n")

	for _, name := range slices.Sorted(maps.Keys(purposes)) {
		fmt.Fprintf(&table, "| `%s` | %s |\n", name, purposes[name])
	}

	return table.String()
}
