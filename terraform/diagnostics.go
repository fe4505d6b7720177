package terraform

import (
	"cmp"
	"errors"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/export/tfshape"
)

// failure converts an error to a diagnostic, with the attempted operation as its summary.
func failure(tried string, err error) diag.Diagnostics {
	var all diag.Diagnostics
	e, ok := errors.AsType[*client.Error](err)
	if !ok {
		all.AddError(tried, err.Error())
		return all
	}
	text := e.Error()
	if e.Code == client.CodeUnauthorized {
		text += "\n\nNothing was removed from the state. Provide a valid API token and try again."
	}
	if e.RequestID != "" {
		text += "\n\nRequest ID: " + e.RequestID
	}
	all.AddError(tried, text)
	return all
}

// Hints for when Terraform doesn't know that one resource depends on another. It orders deletions by the
// dependencies in its state, which an apply records.
const (
	createFirst  = "if this configuration creates it, reference that resource or add it to depends_on so that Terraform creates it first"
	deleteFirst  = "if this run also deletes the dependent resources, run it again; to prevent this, add a reference or depends_on and apply that change, so that Terraform deletes them first"
	destroyFirst = "nothing was deleted; if this configuration also manages the resources that use it, add a reference or depends_on and apply that change, so that Terraform deletes them first"
)

// hinted adds a hint to an error with this code.
func hinted(err error, code client.Code, hint string) error {
	e, ok := errors.AsType[*client.Error](err)
	if !ok || e.Code != code {
		return err
	}
	with := *e
	if with.Next != "" {
		hint = with.Next + " (" + hint + ")" // Error escapes line breaks
	}
	with.Next = hint
	return &with
}

// warnings converts the servers' warnings about a successful write to diagnostics. They share
// one summary so that Terraform groups them.
func warnings(texts []string) diag.Diagnostics {
	var all diag.Diagnostics
	for _, text := range texts {
		all.AddWarning("The servers accepted the change with a warning", text)
	}
	return all
}

// problems converts a spec's validation errors to diagnostics, each attached to its attribute.
func problems(attributes []tfshape.Attribute, tree map[string]any, err error) diag.Diagnostics {
	var all diag.Diagnostics
	for _, f := range catalog.FieldErrors(err) {
		text := strings.ToUpper(f.Problem[:1]) + f.Problem[1:]
		at := pathOf(attributes, tree, f.Field)
		if at.Equal(path.Empty()) {
			all.AddError("Invalid resource", text)
			continue
		}
		if len(at.Steps()) > 1 {
			text = at.String() + ": " + f.Problem // Terraform shows only the resource's location
		}
		all.AddAttributeError(at, "Invalid value", text)
	}
	return all
}

// pathOf returns the attribute path for a field, such as "ports[1].protocol", of the spec that tfshape.Write builds from tree. If the full
// path doesn't exist, it returns the longest prefix that does.
func pathOf(attributes []tfshape.Attribute, tree map[string]any, field string) path.Path {
	at := path.Empty()
	for field != "" {
		segment, rest, _ := strings.Cut(field, ".")
		name, index, _ := strings.Cut(segment, "[")
		i := slices.IndexFunc(attributes, func(a tfshape.Attribute) bool { return a.Name == name })
		if i < 0 {
			break
		}
		a := attributes[i]
		at = at.AtName(name)
		n, err := strconv.Atoi(strings.TrimSuffix(index, "]"))
		switch {
		case a.Many == tfshape.Map && a.Key == "" && rest != "":
			return at.AtMapKey(rest)
		case err != nil || a.Many == tfshape.Set:
			return at
		case a.Key != "":
			byName, _ := tree[name].(map[string]any)
			names := slices.Sorted(maps.Keys(byName))
			if n >= len(names) {
				return at
			}
			at = at.AtMapKey(names[n])
			tree, _ = byName[names[n]].(map[string]any)
		default:
			at = at.AtListIndex(n)
			list, _ := tree[name].([]any)
			if n < len(list) {
				tree, _ = list[n].(map[string]any)
			}
		}
		attributes, field = a.Fields, rest
	}
	return at
}

// located moves the diagnostics of an element under its own path.
func located(at path.Path, all diag.Diagnostics) diag.Diagnostics {
	var out diag.Diagnostics
	for _, d := range all {
		if with, ok := d.(diag.DiagnosticWithPath); ok {
			steps := with.Path().Steps()
			to := at
			for _, step := range steps {
				switch s := step.(type) {
				case path.PathStepAttributeName:
					to = to.AtName(string(s))
				case path.PathStepElementKeyInt:
					to = to.AtListIndex(int(s))
				case path.PathStepElementKeyString:
					to = to.AtMapKey(string(s))
				}
			}
			out.Append(diag.WithPath(to, d))
			continue
		}
		out.AddAttributeError(at, cmp.Or(d.Summary(), "Invalid value"), d.Detail())
	}
	return out
}
