package resource

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

// DiffCommand returns the diff command.
func DiffCommand(a *cli.App) *cobra.Command {
	var paths []string
	var detailed bool
	req := client.ApplyRequest{DryRun: true}
	c := &cobra.Command{
		Use: "diff -f PATH", Short: "Preview the changes that apply would make", Args: cli.Exactly(0, "no arguments (use -f PATH)"),
		Long: `Compare manifest files with the resources on the servers and show the differences
field by field. Nothing is changed. Use the same flags as for "meshctl apply".`,
		Example: `  meshctl diff -f mesh.hcl
  meshctl diff -f shop/ --set shop --prune
  meshctl diff -f intentions/ --detailed-exitcode`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			resources, err := load(a, paths, req.Prune)
			if err != nil {
				return err
			}
			api, err := a.Client()
			if err != nil {
				return err
			}
			if err := checkPrunedNamespaces(cmd.Context(), api, req, resources); err != nil {
				return err
			}
			req.Resources = specs(resources)
			result, err := applyFiles(cmd.Context(), a, api, req, resources)
			if err != nil {
				return err
			}
			showEffect(a, result)
			changed, err := showDiff(a, result)
			return cli.Verdict(!changed || !detailed, err)
		},
	}
	fileFlag(c, &paths)
	setFlags(c, &req)
	connectedFlags(c, &req.PruneConnected)
	c.Flags().BoolVar(&detailed, "detailed-exitcode", false, "exit with code 3 if there are differences")
	return cli.Reads(c)
}

// changeMarks maps each type of change to its line prefix in a diff.
var changeMarks = map[string]string{client.ChangeCreated: "+", client.ChangeUpdated: "~", client.ChangeDeleted: "-"}

// showDiff prints the differences field by field, and reports whether there are any.
func showDiff(a *cli.App, r client.Result) (changed bool, err error) {
	a.Warn(r.Warnings)
	r.Changes = slices.DeleteFunc(r.Changes, func(c client.Change) bool { return c.Change == client.ChangeUnchanged })
	t := cli.Table{Columns: []string{"KIND", "NAME", "CHANGE", "FIELD", "BEFORE", "AFTER"}}
	var text strings.Builder
	for _, c := range r.Changes {
		t.Names = append(t.Names, string(c.Kind)+"/"+c.Name)
		terminal.Fprintf(&text, "%s %s %s\n", changeMarks[c.Change], c.Kind, c.Name)
		fields, err := fieldChanges(c.Before, c.After)
		if err != nil {
			return false, fmt.Errorf("cannot decode %s %s with this version of meshctl: %w", c.Kind, c.Name, err)
		}
		if len(fields) == 0 && c.Kind == client.KindService && c.Change == client.ChangeUpdated { // the write only declares it
			fields = []fieldChange{{path: "implicit", before: "true", after: "false"}}
		}
		for _, f := range fields {
			t.Rows = append(t.Rows, []string{string(c.Kind), c.Name, c.Change, f.path, f.before, f.after})
			text.WriteString(f.String())
		}
	}
	if len(r.Changes) == 0 && a.Human() {
		a.Note("no differences")
	}
	return len(r.Changes) > 0, a.ShowDiff(text.String(), t, r)
}

// A fieldChange is one field that differs. before and after are JSON, or empty if the field is absent.
type fieldChange struct{ path, before, after string }

func (f fieldChange) String() string {
	switch {
	case f.before == "":
		return terminal.Sprintf("    + %s: %s\n", f.path, f.after)
	case f.after == "":
		return terminal.Sprintf("    - %s: %s\n", f.path, f.before)
	default:
		return terminal.Sprintf("    ~ %s: %s → %s\n", f.path, f.before, f.after)
	}
}

// fieldChanges compares two specs. A missing spec is treated as having no fields.
func fieldChanges(before, after []byte) ([]fieldChange, error) {
	x, err := fieldsOf(before)
	if err != nil {
		return nil, err
	}
	y, err := fieldsOf(after)
	if err != nil {
		return nil, err
	}
	return compareFields(nil, "", x, y), nil
}

func fieldsOf(spec []byte) (map[string]any, error) {
	fields := map[string]any{}
	if len(spec) == 0 {
		return fields, nil
	}
	d := json.NewDecoder(bytes.NewReader(spec))
	d.UseNumber() // a port must not become 8.08e+03
	return fields, d.Decode(&fields)
}

// compareFields recurses into objects and into lists of named elements. Other lists are compared as a whole, because their order matters.
func compareFields(out []fieldChange, path string, x, y map[string]any) []fieldChange {
	all := maps.Clone(x)
	maps.Copy(all, y)
	for _, name := range slices.Sorted(maps.Keys(all)) {
		before, had := x[name]
		after, has := y[name]
		at := path + name
		if had && has {
			if reflect.DeepEqual(before, after) {
				continue
			}
			if b, a, ok := parts(before, after); ok {
				out = compareFields(out, at+".", b, a)
				continue
			}
		}
		f := fieldChange{path: at}
		if had {
			f.before = cli.Compact(before)
		}
		if has {
			f.after = cli.Compact(after)
		}
		out = append(out, f)
	}
	return out
}

// parts returns the fields of two objects, or the elements of two lists keyed by name. Lists qualify only if no information is
// lost: every element has a unique name, and the common elements are in the same order.
func parts(x, y any) (before, after map[string]any, ok bool) {
	if before, ok := x.(map[string]any); ok {
		after, ok := y.(map[string]any)
		return before, after, ok
	}
	before, first, isX := byName(x)
	after, second, isY := byName(y)
	first = slices.DeleteFunc(first, func(n string) bool { _, common := after[n]; return !common })
	second = slices.DeleteFunc(second, func(n string) bool { _, common := before[n]; return !common })
	return before, after, isX && isY && slices.Equal(first, second)
}

func byName(v any) (elements map[string]any, order []string, ok bool) {
	list, isList := v.([]any)
	elements = map[string]any{}
	for _, e := range list {
		object, _ := e.(map[string]any)
		name, has := object["name"].(string)
		if _, twice := elements[name]; !has || twice {
			return nil, nil, false
		}
		elements[name] = e
		order = append(order, name)
	}
	return elements, order, isList
}
