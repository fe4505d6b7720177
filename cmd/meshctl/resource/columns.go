package resource

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/export/tfshape"
)

// viewOf returns the table view of a kind.
func viewOf(kind client.Kind) view {
	if v, ok := views[kind]; ok {
		return v
	}
	return defaultView(kind)
}

// defaultView shows the name, and then each top-level field of the spec that is a scalar or a list of
// scalars, in the order of the struct.
func defaultView(kind client.Kind) view {
	var fields []string
	for _, form := range client.Forms() {
		if form.Kind != kind {
			continue
		}
		for _, a := range tfshape.Of(form) {
			if !a.Identity && a.Type != tfshape.Object && a.Many != tfshape.Map {
				fields = append(fields, a.Name)
			}
		}
	}
	columns := []string{"NAME"}
	for _, field := range fields {
		columns = append(columns, strings.ToUpper(strings.ReplaceAll(field, "_", " ")))
	}
	return view{columns: columns, row: rowOf(func(_ *cli.App, i client.Item, spec map[string]any, _ noStatus) []string {
		row := []string{i.Name}
		for _, field := range fields {
			row = append(row, cell(spec[field]))
		}
		return row
	})}
}

// cell formats a decoded JSON scalar, or a list of them.
func cell(value any) string {
	switch v := value.(type) {
	case nil:
		return ""
	case float64:
		return strconv.FormatFloat(v, 'f', -1, 64)
	case []any:
		texts := make([]string, len(v))
		for i, element := range v {
			texts[i] = cell(element)
		}
		return strings.Join(texts, ",")
	default:
		return fmt.Sprint(v)
	}
}
