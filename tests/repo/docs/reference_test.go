package docs_test

import (
	"encoding"
	"io/fs"
	"os"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/client"
)

// kindPages lists the pages that describe a kind's fields, unless manifests.md does.
var kindPages = map[client.Kind][]string{
	client.KindIntention:     {"intentions.md"},
	client.KindLabel:         {"intentions.md"},
	client.KindJWTProvider:   {"intentions.md"},
	client.KindServicePolicy: {"traffic.md", "authorizers.md", "instance-roles.md"},
	client.KindRoute:         {"traffic.md"},
	client.KindRollout:       {"rollouts.md"},
	client.KindGateway:       {"gateways.md", "traffic.md"},
	client.KindAdoption:      {"adoption.md"},
	client.KindPolicy:        {"access.md"},
	client.KindRole:          {"access.md"},
	client.KindJoinRule:      {"joining.md"},
}

// TestReferenceHasEveryField looks for each field of each resource kind and configuration file on its pages.
func TestReferenceHasEveryField(t *testing.T) {
	t.Parallel()

	root := os.DirFS("../../..")
	for _, form := range client.Forms() {
		pages, ok := kindPages[form.Kind]
		if !ok {
			pages = []string{"manifests.md"}
		}

		// The introduction of manifests.md covers the fields that identify a resource.
		missing := slices.DeleteFunc(fields(form.Type, ""), func(field string) bool {
			return slices.Contains(form.Kind.Parts(), field)
		})
		for _, page := range pages {
			missing = slices.DeleteFunc(missing, describedBy(reference(t, root, page)))
		}
		if len(missing) > 0 {
			t.Errorf("%s does not describe these fields of %s: %s", pages[0], form.Kind, strings.Join(missing, ", "))
		}
	}

	// These blocks have tables of their own.
	inTables := strings.NewReplacer("proxy.limits.", "", "limits.", "", "tls.", "")
	for of, page := range map[reflect.Type]string{
		reflect.TypeFor[server.Config]():      "configuration.md",
		reflect.TypeFor[agent.Config]():       "configuration.md",
		reflect.TypeFor[catalog.Definition](): "services.md",
	} {
		text := reference(t, root, page)
		for _, field := range fields(of, "") {
			if !names(text, inTables.Replace(field)) {
				t.Errorf("%s does not have %s of %s", page, field, of)
			}
		}
	}
}

// describedBy returns a function that reports whether a page has a field in code formatting. If the page's tables
// have rows such as `retry.on`, the other fields of that block need their full name too.
func describedBy(page string) func(field string) bool {
	code := strings.Join(regexp.MustCompile("(?s)```.*?```|`[^`]+`").FindAllString(page, -1), " ")
	words := regexp.MustCompile(`[\w.-]+`).FindAllString(code, -1)
	absent := func(word string) bool { return !slices.Contains(words, word) }

	return func(field string) bool {
		if !absent(field) {
			return true
		}

		parts := strings.Split(field, ".")
		needsFullName := len(parts) == 2 && strings.Contains(page, "\n| `"+parts[0]+".")

		return !needsFullName && !slices.ContainsFunc(parts, absent)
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
			out = append(out, prefix+name)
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
