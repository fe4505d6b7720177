package nomadjob

import (
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"github.com/hashicorp/hcl/v2"
	"github.com/hashicorp/hcl/v2/ext/tryfunc"
	"github.com/hashicorp/hcl/v2/ext/typeexpr"
	"github.com/hashicorp/hcl/v2/hclsyntax"
	"github.com/zclconf/go-cty/cty"
	"github.com/zclconf/go-cty/cty/convert"
	"github.com/zclconf/go-cty/cty/function"
	"github.com/zclconf/go-cty/cty/function/stdlib"
)

// Variables are the values of the input variables of job files. The zero value has none.
type Variables struct {
	// Env looks up NOMAD_VAR_name. It may be nil.
	Env func(string) string

	fromFiles map[string]cty.Value
}

// ReadFile adds the values in a variable file. As in Nomad, they override the environment and earlier files.
func (v *Variables) ReadFile(path string) error {
	data, err := readFile(path)
	if err != nil {
		return err
	}
	body, err := parseHCL(path, data)
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	if len(body.Blocks) > 0 {
		return fmt.Errorf("%s: line %d: a variable file can contain only NAME = VALUE", path, body.Blocks[0].TypeRange.Start.Line)
	}
	if v.fromFiles == nil {
		v.fromFiles = map[string]cty.Value{}
	}
	for _, name := range slices.Sorted(maps.Keys(body.Attributes)) {
		value, diags := body.Attributes[name].Expr.Value(nil)
		if diags.HasErrors() {
			return fmt.Errorf("%s: %w", path, diagnosticError(diags))
		}
		v.fromFiles[name] = value
	}
	return nil
}

// An evaluator evaluates the expressions of one job file.
type evaluator struct {
	scope *hcl.EvalContext
	// unknown says why a variable or a local has no value. Its keys have the form var.NAME or local.NAME.
	unknown map[string]error
	gaps    []gap
	// skipped counts the expressions that weren't evaluated, including repeats, which gaps doesn't list.
	skipped, blocks int
}

// A gap is a part of a job file that could not be evaluated.
type gap struct {
	text     string
	decisive bool
}

func (e *evaluator) skip(path string, at hcl.Range, err error) {
	if weigh(path) == ignored {
		return
	}
	e.skipped++
	g := gap{text: err.Error(), decisive: weigh(path) == decisive}
	if at.Start.Line > 0 {
		g.text = fmt.Sprintf("line %d: %v", at.Start.Line, err)
	}
	if !slices.Contains(e.gaps, g) {
		e.gaps = append(e.gaps, g)
	}
}

// newEvaluator evaluates the variables and locals of a file in the directory dir.
func newEvaluator(file *hclsyntax.Body, dir string, given Variables) *evaluator {
	e := &evaluator{scope: &hcl.EvalContext{Variables: map[string]cty.Value{}, Functions: functions(dir)}, unknown: map[string]error{}}
	variables, locals := map[string]cty.Value{}, map[string]hclsyntax.Expression{}
	for _, b := range file.Blocks {
		if b.Type == "variable" && len(b.Labels) == 1 {
			variables[b.Labels[0]] = e.variable(b.Labels[0], b.Body.Attributes["type"], b.Body.Attributes["default"], given)
		}
		for name, a := range b.Body.Attributes {
			switch b.Type {
			case "variables":
				variables[name] = e.variable(name, nil, a, given)
			case "locals":
				locals[name] = a.Expr
			}
		}
	}
	e.scope.Variables["var"] = cty.ObjectVal(variables)
	e.locals(locals)
	return e
}

// variable returns the value of an input variable, or an unknown value.
func (e *evaluator) variable(name string, declared, fallback *hclsyntax.Attribute, given Variables) cty.Value {
	fail := func(problem string) cty.Value {
		e.unknown["var."+name] = fmt.Errorf("the variable %s %s: set it with --var-file or NOMAD_VAR_%[1]s", name, problem)
		return cty.DynamicVal
	}
	kind, value, text := cty.DynamicPseudoType, cty.DynamicVal, ""
	if fallback != nil {
		if v, diags := fallback.Expr.Value(e.scope); !diags.HasErrors() {
			value = v
		}
	}
	if declared != nil {
		if t, diags := typeexpr.TypeConstraint(declared.Expr); !diags.HasErrors() {
			kind = t
		}
	} else if value.Type().IsPrimitiveType() {
		kind = value.Type()
	}
	if given.Env != nil {
		text = given.Env("NOMAD_VAR_" + name)
	}
	switch fromFile, ok := given.fromFiles[name]; {
	case ok:
		value = fromFile
	case text == "":
	case kind.IsPrimitiveType() || kind == cty.DynamicPseudoType && !value.IsKnown():
		value = cty.StringVal(text)
	default:
		value = cty.DynamicVal
		if body, err := parseHCL(name, []byte("value = "+text+"\n")); err == nil {
			if v, diags := body.Attributes["value"].Expr.Value(nil); !diags.HasErrors() {
				value = v
			}
		}
	}
	if !value.IsWhollyKnown() {
		return fail("has no value")
	}
	value, err := convert.Convert(value, kind)
	if err != nil {
		return fail("has a value of the wrong type")
	}
	return value
}

// locals evaluates the locals in the order of their dependencies.
func (e *evaluator) locals(pending map[string]hclsyntax.Expression) {
	values := map[string]cty.Value{}
	var resolve func(name string)
	resolve = func(name string) {
		expr, ok := pending[name]
		if !ok {
			return
		}
		delete(pending, name)
		values[name], e.unknown["local."+name] = cty.DynamicVal, fmt.Errorf("local.%s refers to itself", name)
		used := map[string]cty.Value{}
		for _, t := range expr.Variables() {
			if other, ok := strings.CutPrefix(reference(t), "local."); ok {
				resolve(other)
				if value, ok := values[other]; ok {
					used[other] = value
				}
			}
		}
		e.scope.Variables["local"] = cty.ObjectVal(used)
		if value, err := e.value(expr, e.scope); err != nil {
			e.unknown["local."+name] = err
		} else {
			values[name] = value
			delete(e.unknown, "local."+name)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(pending)) {
		resolve(name)
	}
	e.scope.Variables["local"] = cty.ObjectVal(values)
}

// steps returns the leading names of a traversal, such as var, ports and http.
func steps(t hcl.Traversal) []string {
	names := []string{t.RootName()}
	for _, step := range t[1:] {
		if attr, ok := step.(hcl.TraverseAttr); ok {
			names = append(names, attr.Name)
		} else if index, ok := step.(hcl.TraverseIndex); ok && index.Key.Type() == cty.String {
			names = append(names, index.Key.AsString())
		} else {
			break
		}
	}
	return names
}

// reference returns the variable or local that a traversal refers to, such as var.ports.
func reference(t hcl.Traversal) string {
	names := steps(t)
	return strings.Join(names[:min(2, len(names))], ".")
}

// value evaluates an expression to a known value. Like Nomad, it keeps a runtime variable such as ${NOMAD_PORT_http} as text.
// The error never contains a value.
func (e *evaluator) value(expr hclsyntax.Expression, scope *hcl.EvalContext) (_ cty.Value, err error) {
	defer func() { // cty panics on operations such as 0/0
		if recover() != nil {
			err = errors.New("invalid expression")
		}
	}()
	runtime := object{}
	for _, t := range expr.Variables() {
		if names := steps(t); !defined(scope, names[0]) && len(names) <= maxDepth {
			insert(runtime, names, "${"+strings.Join(names, ".")+"}")
		}
	}
	inner := scope.NewChild()
	inner.Variables = runtimeValues(runtime)
	value, diags := expr.Value(inner)
	if budget := maxHCL * 4; !fits(value, &budget) {
		return cty.NilVal, errors.New("the value is too large")
	}
	if !diags.HasErrors() && value.IsWhollyKnown() {
		return value, nil
	}
	for _, t := range expr.Variables() {
		if err := e.unknown[reference(t)]; err != nil {
			return cty.NilVal, err
		}
	}
	for _, d := range diags {
		if call, ok := hcl.DiagnosticExtra[hclsyntax.FunctionCallDiagExtra](d); ok && call.CalledFunctionName() == "file" && call.FunctionCallError() != nil {
			return cty.NilVal, errors.New("file() cannot read its file: run this command in the directory where you run nomad")
		}
		if call, ok := hcl.DiagnosticExtra[hclsyntax.FunctionCallUnknownDiagExtra](d); ok {
			return cty.NilVal, fmt.Errorf("the function %s is not supported here: %s", call.CalledFunctionName(), useJSON)
		}
	}
	if diags.HasErrors() {
		return cty.NilVal, fmt.Errorf("%s: %s", strings.ToLower(diags[0].Summary), useJSON)
	}
	return cty.NilVal, errors.New("the value is unknown: " + useJSON)
}

const useJSON = "check the output of nomad job run -output instead"

func defined(scope *hcl.EvalContext, name string) bool {
	for ; scope != nil; scope = scope.Parent() {
		if _, ok := scope.Variables[name]; ok {
			return true
		}
	}
	return false
}

func insert(tree object, names []string, text string) {
	for _, name := range names[:len(names)-1] {
		branch, ok := tree[name].(object)
		if !ok {
			branch = object{}
			tree[name] = branch
		}
		tree = branch
	}
	tree[names[len(names)-1]] = text
}

func runtimeValues(tree object) map[string]cty.Value {
	values := map[string]cty.Value{}
	for name, node := range tree {
		switch node := node.(type) {
		case object:
			values[name] = cty.ObjectVal(runtimeValues(node))
		case string:
			values[name] = cty.StringVal(node)
		}
	}
	return values
}

// fits subtracts the size of a value from budget, and reports whether anything is left. Locals that refer to each
// other can double in size with every line.
func fits(v cty.Value, budget *int) bool {
	switch *budget -= 16; {
	case !v.IsKnown() || v.IsNull():
	case v.Type() == cty.String:
		*budget -= len(v.AsString())
	case v.CanIterateElements():
		for _, element := range v.Elements() {
			if !fits(element, budget) {
				return false
			}
		}
	}
	return *budget >= 0
}

// plain converts a known value to the types of encoding/json.
func plain(v cty.Value) any {
	switch t := v.Type(); {
	case v.IsNull():
		return nil
	case t == cty.String:
		return v.AsString()
	case t == cty.Bool:
		return v.True()
	case t == cty.Number:
		number, _ := v.AsBigFloat().Float64()
		return number
	case t.IsObjectType() || t.IsMapType():
		fields := object{}
		for key, element := range v.Elements() {
			fields[key.AsString()] = plain(element)
		}
		return fields
	default:
		values := []any{}
		for _, element := range v.Elements() {
			values = append(values, plain(element))
		}
		return values
	}
}

// functions returns the supported subset of the functions of Nomad's job files.
func functions(dir string) map[string]function.Function {
	file := function.New(&function.Spec{
		Params: []function.Parameter{{Name: "path", Type: cty.String}}, Type: function.StaticReturnType(cty.String),
		Impl: func(args []cty.Value, _ cty.Type) (cty.Value, error) {
			data, err := readFile(args[0].AsString()) // Nomad looks in the working directory
			if err != nil && !filepath.IsAbs(args[0].AsString()) {
				data, err = readFile(filepath.Join(dir, args[0].AsString()))
			}
			return cty.StringVal(string(data)), err
		},
	})
	return map[string]function.Function{
		"abs": stdlib.AbsoluteFunc, "can": tryfunc.CanFunc, "ceil": stdlib.CeilFunc, "chomp": stdlib.ChompFunc,
		"coalesce": stdlib.CoalesceFunc, "coalescelist": stdlib.CoalesceListFunc, "compact": stdlib.CompactFunc, "concat": stdlib.ConcatFunc,
		"contains": stdlib.ContainsFunc, "distinct": stdlib.DistinctFunc, "element": stdlib.ElementFunc, "file": file,
		"flatten": stdlib.FlattenFunc, "floor": stdlib.FloorFunc, "format": stdlib.FormatFunc, "formatlist": stdlib.FormatListFunc,
		"join": stdlib.JoinFunc, "jsondecode": stdlib.JSONDecodeFunc, "jsonencode": stdlib.JSONEncodeFunc, "keys": stdlib.KeysFunc,
		"length": stdlib.LengthFunc, "lookup": stdlib.LookupFunc, "lower": stdlib.LowerFunc, "max": stdlib.MaxFunc,
		"merge": stdlib.MergeFunc, "min": stdlib.MinFunc, "parseint": stdlib.ParseIntFunc, "range": stdlib.RangeFunc,
		"replace": stdlib.ReplaceFunc, "reverse": stdlib.ReverseListFunc, "slice": stdlib.SliceFunc, "sort": stdlib.SortFunc,
		"split": stdlib.SplitFunc, "strlen": stdlib.StrlenFunc, "substr": stdlib.SubstrFunc, "title": stdlib.TitleFunc,
		"trim": stdlib.TrimFunc, "trimprefix": stdlib.TrimPrefixFunc, "trimspace": stdlib.TrimSpaceFunc, "trimsuffix": stdlib.TrimSuffixFunc,
		"try": tryfunc.TryFunc, "upper": stdlib.UpperFunc, "values": stdlib.ValuesFunc, "zipmap": stdlib.ZipmapFunc,
	}
}
