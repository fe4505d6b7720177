package check

import (
	"os"
	"reflect"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
)

// TestEveryTargetHasAProbe: a kind without one would be taken for ttl, and stay critical without a word about why.
func TestEveryTargetHasAProbe(t *testing.T) {
	t.Parallel()
	for field := range reflect.TypeFor[catalog.Check]().Fields() {
		if field.Type.Kind() != reflect.String {
			continue
		}
		var c catalog.Check
		reflect.ValueOf(&c).Elem().FieldByIndex(field.Index).SetString("target")
		if kind := c.Kind(); kind != "" && probes()[kind] == nil {
			t.Errorf("add the kind %s to probes", kind)
		}
	}
}

func TestEveryAddressKindIsDocumented(t *testing.T) {
	t.Parallel()
	for page, prefix := range map[string]string{"services.md": "| `", "labels.md": "`mesh.check."} {
		text, err := os.ReadFile("../../docs/reference/" + page)
		if err != nil {
			t.Fatal(err)
		}
		for kind := range new(catalog.Check).Addresses() {
			if want := prefix + string(kind) + "`"; !strings.Contains(string(text), want) {
				t.Errorf("add a row with %s to docs/reference/%s", want, page)
			}
		}
	}
}
