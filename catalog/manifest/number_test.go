package manifest_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog/manifest"
)

type scalars struct {
	Int   int     `json:"int"`
	Float float64 `json:"float"`
	Bool  bool    `json:"bool"`
	Text  string  `json:"text"`
}

func (*scalars) Validate() error { return nil }

func TestScalarsAreReadAsMeantOrRefused(t *testing.T) {
	t.Parallel()
	for _, row := range []struct{ format, text, want string }{
		{"yaml", "int: 0443", "{443 "},
		{"yaml", "int: -025", "{-25 "},
		{"yaml", "int: +010", "{10 "},
		{"yaml", "int: 00", "{0 "},
		{"yaml", "int: 0_17", "{17 "},
		{"yaml", "int: 09000000", "{9000000 "},
		{"yaml", "int: !!int 010", "{10 "},
		{"yaml", "int: 0x10", "{16 "},
		{"yaml", "int: 0o17", "{15 "},
		{"yaml", "int: 1_000", "{1000 "},
		{"yaml", "int: 1e3", "{1000 "},
		{"yaml", "float: 025", "{0 25 "},
		{"yaml", "float: 010.5", "{0 10.5 "},
		{"yaml", "float: 10.000", "{0 10 "},
		{"yaml", "int: 10.000", "a.yaml:1: int: 10.000 is ambiguous: use 10 or 10000"},
		{"yaml", "int: 1:30", "a.yaml:1: int: expected an integer"},
		{"yaml", "text: 1.10", "a.yaml:1: text: expected a quoted string"},
		{"yaml", "text: 0660", "a.yaml:1: text: expected a quoted string"},
		{"yaml", "text: 22:30", " 22:30}"},
		{"yaml", "text: no", " no}"},
		{"yaml", "text: 2030-01-31", " 2030-01-31}"},
		{"yaml", "bool: on", "a.yaml:1: bool: expected true or false"},
		{"yaml", "~: 1", "a.yaml:1: ~: no such field"},
		{"hcl", "int = 0443", "{443 "},
		{"hcl", "int = 10.000", "a.hcl:1: int: 10.000 is ambiguous"},
		{"hcl", "int = 0x10", "a.hcl:1: "},
		{"hcl", "text = 1.10", "a.hcl:1: text: expected a quoted string"},
		{"hcl", "text = 74", " 74}"},
		{"hcl", "text = 074", "a.hcl:1: text: expected a quoted string"},
		{"yaml", "text: 0x10", "a.yaml:1: text: expected a quoted string"},
		{"json", `{"text": 1e3}`, "a.json:1: text: expected a quoted string"},
		{"json", `{"int": "-025", "float": "00.50", "bool": "True"}`, "{-25 0.5 true }"},
		{"json", `{"text": 8}`, "a.json:1: text: expected a quoted string"},
		{"hcl", "text = (8)", "a.hcl:1: text: expected a quoted string"},
		{"hcl", "int = (-8)\nbool = (true)", "{-8 0 true }"},
		{"json", `{"int": "10.000"}`, "a.json:1: int: expected an integer"},
		{"json", `{"bool": "yes"}`, "a.json:1: bool: expected true or false"},
		{"json", `{"int": 0443}`, "a.json:1: "},
	} {
		var into scalars
		err := manifest.DecodeConfig("a."+row.format, []byte(row.text), &into)
		got := fmt.Sprint(into)
		if err != nil {
			got = err.Error()
		}
		if !strings.Contains(got, row.want) {
			t.Errorf("%s: got %s, want %s", row.text, got, row.want)
		}
	}
}
