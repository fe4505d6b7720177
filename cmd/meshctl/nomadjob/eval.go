package nomadjob

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/hashicorp/hcl/v2"
	"github.com/hashicorp/hcl/v2/ext/typeexpr"
	"github.com/hashicorp/hcl/v2/hclsyntax"
	"github.com/zclconf/go-cty/cty"
	"github.com/zclconf/go-cty/cty/convert"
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

	var m meter
	for _, name := range slices.Sorted(maps.Keys(body.Attributes)) {
		value, diags := m.evaluate(body.Attributes[name].Expr, nil)
		if m.problem != nil {
			return fmt.Errorf("%s: %w", path, m.problem)
		}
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
	meter   *meter
	// path has the types of the blocks from the job down to the one being evaluated.
	path []string
	// skipped counts the expressions that weren't evaluated, including repeats, which gaps doesn't list.
	skipped, blocks int
}

// maxGaps bounds the list of expressions that weren't evaluated.
const maxGaps = 100

// skip records a part of the job that could not be evaluated.
func (e *evaluator) skip(at hcl.Range, err error) {
	e.skipped++

	found := gap{reasonExpression, err.Error()}
	if errors.Is(err, errUnset) {
		found.reason = reasonUnset
	}

	if at.Start.Line > 0 && !errors.Is(err, errTooExpensive) {
		found.text = fmt.Sprintf("line %d: %v", at.Start.Line, err)
	}
	if len(e.gaps) >= maxGaps {
		found.text = "more expressions could not be evaluated"
	}
	if !slices.Contains(e.gaps, found) {
		e.gaps = append(e.gaps, found)
	}
}

// newEvaluator evaluates the variables and locals of a file in the directory dir.
func newEvaluator(file *hclsyntax.Body, dir string, given Variables) *evaluator {
	e := &evaluator{meter: &meter{}, unknown: map[string]error{}}
	e.scope = &hcl.EvalContext{Variables: map[string]cty.Value{}, Functions: functions(dir, e.meter)}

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
	fail := func(problem error) cty.Value {
		e.unknown["var."+name] = fmt.Errorf("the variable %s %w: set it with --var-file or NOMAD_VAR_%[1]s", name, problem)
		return cty.DynamicVal
	}
	kind, value, text := cty.DynamicPseudoType, cty.DynamicVal, ""
	if fallback != nil {
		if v, diags := e.meter.evaluate(fallback.Expr, e.scope); !diags.HasErrors() {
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
			if v, diags := e.meter.evaluate(body.Attributes["value"].Expr, nil); !diags.HasErrors() {
				value = v
			}
		}
	}
	if !value.IsWhollyKnown() {
		return fail(errUnset)
	}
	value, err := convert.Convert(value, kind)
	if err != nil {
		return fail(errors.New("has a value of the wrong type"))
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
func (e *evaluator) value(expr hclsyntax.Expression, scope *hcl.EvalContext) (cty.Value, error) {
	if !e.meter.charge(int64(expr.Range().End.Byte - expr.Range().Start.Byte)) {
		return cty.NilVal, errTooExpensive
	}

	runtime := object{}
	for _, t := range expr.Variables() {
		if names := steps(t); !defined(scope, names[0]) && len(names) <= maxDepth {
			insert(runtime, names, "${"+strings.Join(names, ".")+"}")
		}
	}
	inner := scope.NewChild()
	inner.Variables = runtimeValues(runtime)
	value, diags := e.meter.evaluate(expr, inner)
	if !diags.HasErrors() && value.IsWhollyKnown() {
		return value, nil
	}
	for _, t := range expr.Variables() {
		if err := e.unknown[reference(t)]; err != nil {
			return cty.NilVal, err
		}
	}
	if e.meter.problem != nil {
		return cty.NilVal, e.meter.problem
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
