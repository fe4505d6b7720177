package docs_test

import (
	"encoding"
	"io/fs"
	"os"
	"reflect"
	"regexp"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server"
)

// TestReferenceHasEveryField looks for each field of each kind of file on its page.
func TestReferenceHasEveryField(t *testing.T) {
	t.Parallel()
	inTables := strings.NewReplacer("proxy.limits.", "", "limits.", "", "tls.", "") // these blocks have tables of their own
	for _, row := range []struct {
		page string
		of   reflect.Type
	}{
		{"configuration.md", reflect.TypeFor[server.Config]()},
		{"configuration.md", reflect.TypeFor[agent.Config]()},
		{"services.md", reflect.TypeFor[catalog.Definition]()},
		{"manifests.md", reflect.TypeFor[catalog.Namespace]()},
		{"manifests.md", reflect.TypeFor[catalog.Egress]()},
		{"manifests.md", reflect.TypeFor[catalog.Federation]()},
		{"manifests.md", reflect.TypeFor[peers.Peer]()},
		{"manifests.md", reflect.TypeFor[peers.Export]()},
		{"manifests.md", reflect.TypeFor[catalog.Node]()},
		{"manifests.md", reflect.TypeFor[catalog.Service]()},
		{"rollouts.md", reflect.TypeFor[traffic.Rollout]()},
		{"intentions.md", reflect.TypeFor[intentions.Intention]()},
		{"intentions.md", reflect.TypeFor[intentions.Label]()},
		{"intentions.md", reflect.TypeFor[intentions.JWTProvider]()},
		{"access.md", reflect.TypeFor[catalog.Policy]()},
		{"access.md", reflect.TypeFor[catalog.Role]()},
	} {
		text := reference(t, os.DirFS("../../.."), row.page)
		for _, field := range fields(row.of, "") {
			if !names(text, inTables.Replace(field)) {
				t.Errorf("%s does not have %s of %s", row.page, field, row.of)
			}
		}
	}
}

// fields names what can be written in a file: dotted for blocks, and for elements of
// lists without the name of the list.
func fields(of reflect.Type, prefix string) []string {
	var out []string
	for _, f := range reflect.VisibleFields(of) {
		name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
		if name == "" || name == "-" {
			continue
		}
		inner := f.Type
		if inner.Kind() == reflect.Pointer {
			inner = inner.Elem()
		}
		text := reflect.PointerTo(inner).Implements(reflect.TypeFor[encoding.TextUnmarshaler]())
		switch {
		case inner.Kind() == reflect.Struct && !text:
			out = append(out, fields(inner, prefix+name+".")...)
		case inner.Kind() == reflect.Slice && inner.Elem().Kind() == reflect.Struct:
			out = append(out, fields(inner.Elem(), "")...)
		default:
			out = append(out, prefix+name)
		}
	}
	return out
}

// TestReferenceHasEveryCode looks for the alert codes and the agents' rejection reasons, whose tables group several codes in a row.
func TestReferenceHasEveryCode(t *testing.T) {
	t.Parallel()

	for _, row := range []struct{ page, dir, pattern string }{
		{"alerts.md", "server", `Code(?::|(?:, [\w.]+)* =) +"([a-z_]+)",`},
		{"alerts.md", "server/diagnosis", `Code\w+ += "([a-z_]+)"`},
		{"alerts.md", "catalog", `ProblemCode = "(.+?)"`},
		{"alerts.md", "proxy", `ProblemCode = "(.+?)"`},
		{"errors.md", "server/meshpb", ` Reason = "(.+?)"`},
	} {
		text := reference(t, os.DirFS("../../.."), row.page)
		for _, code := range findInSource(t, row.pattern, row.dir) {
			if !strings.Contains(text, codeList(code)) {
				t.Errorf("%s does not have the code %s from %s", row.page, code, row.dir)
			}
		}
	}
}

func reference(t *testing.T, root fs.FS, page string) string {
	t.Helper()
	text, err := fs.ReadFile(root, "docs/reference/"+page)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// names reports whether a page has a word, not only as a part of another.
func names(page, word string) bool {
	return regexp.MustCompile(`(^|[^\w.-])` + regexp.QuoteMeta(word) + `($|[^\w-])`).MatchString(page)
}
