package nomadjob

import (
	"errors"
	"regexp"
	"strings"

	"github.com/hashicorp/hcl/v2"
	"github.com/hashicorp/hcl/v2/hclsyntax"
	"github.com/zclconf/go-cty/cty"
)

// Costs approximate the bytes that evaluation allocates. They involve no clock, so a verdict doesn't depend on the machine's load.
const (
	fileBudget     = 64 << 20
	elementCost    = 64
	numberCost     = 256
	diagnosticCost = 4 << 10
	diskAccessCost = 4 << 10

	// maxDigits bounds a number's length and its binary exponent. Converting 1e999999999 to text would take hours.
	maxDigits = 1024
)

var (
	errTooExpensive = errors.New("the file's values are too large or too expensive to evaluate")
	errOutOfRange   = errors.New("the number is out of range")

	hugeExponent = regexp.MustCompile(`^[+-]?[\d.]+[eEpP][+-]?\d{4,}$`)
)

// A meter evaluates the expressions of one file within fileBudget. The zero value is ready to use.
type meter struct {
	spent int64
	// problem is why a part of the current expression is unknown.
	problem error
}

// charge adds a cost, and reports whether the budget covers it.
func (m *meter) charge(cost int64) bool {
	m.spent += min(cost, fileBudget+1)
	return !m.exhausted()
}

func (m *meter) exhausted() bool { return m.spent > fileBudget }

// giveUp returns an unknown value. Unlike an error, it cannot be hidden by try or can.
func (m *meter) giveUp(problem error) cty.Value {
	m.problem = problem
	return cty.DynamicVal
}

// evaluate returns the value of an expression, which is unknown if the budget runs out.
// HCL has no hook for this, so it rewrites the syntax tree to charge for every intermediate value.
func (m *meter) evaluate(expr hclsyntax.Expression, scope *hcl.EvalContext) (value cty.Value, diags hcl.Diagnostics) {
	defer func() { // cty panics on operations such as 0/0
		if recover() != nil {
			value = m.giveUp(errors.New("invalid expression"))
		}
	}()

	m.problem = nil

	var operands []*hclsyntax.Expression
	_ = hclsyntax.VisitAll(expr, func(node hclsyntax.Node) hcl.Diagnostics {
		m.charge(elementCost)
		operands = append(operands, operandsOf(node)...)
		if hasHugeIndex(node) {
			m.problem = errOutOfRange
		}
		if call, ok := node.(*hclsyntax.FunctionCallExpr); ok && !hasFunction(scope, call.Name) {
			m.problem = errors.New("the function " + call.Name + " is not supported here: " + useJSON)
		}
		return nil
	})
	if m.problem != nil {
		return cty.DynamicVal, nil
	}

	for _, operand := range append(operands, &expr) {
		if _, ok := (*operand).(*meteredExpr); !ok && *operand != nil {
			*operand = &meteredExpr{hclsyntax.ParenthesesExpr{Expression: *operand, SrcRange: (*operand).Range()}, m}
		}
	}

	return expr.Value(scope)
}

func hasFunction(scope *hcl.EvalContext, name string) bool {
	for ; scope != nil; scope = scope.Parent() {
		if _, ok := scope.Functions[name]; ok {
			return true
		}
	}
	return false
}

// hasHugeIndex checks constant indexes, which the parser doesn't keep as expressions.
func hasHugeIndex(node hclsyntax.Node) bool {
	var traversal hcl.Traversal
	switch n := node.(type) {
	case *hclsyntax.ScopeTraversalExpr:
		traversal = n.Traversal
	case *hclsyntax.RelativeTraversalExpr:
		traversal = n.Traversal
	}

	for _, step := range traversal {
		if index, ok := step.(hcl.TraverseIndex); ok && measure(index.Key).outOfRange {
			return true
		}
	}
	return false
}

// operandsOf returns the subexpressions that a node computes its value from. Some can be nil.
func operandsOf(node hclsyntax.Node) (operands []*hclsyntax.Expression) {
	var sequence []hclsyntax.Expression
	switch n := node.(type) {
	case *hclsyntax.ForExpr:
		operands = append(operands, &n.CollExpr, &n.KeyExpr, &n.ValExpr, &n.CondExpr)
	case *hclsyntax.ConditionalExpr:
		operands = append(operands, &n.Condition, &n.TrueResult, &n.FalseResult)
	case *hclsyntax.BinaryOpExpr:
		operands = append(operands, &n.LHS, &n.RHS)
	case *hclsyntax.UnaryOpExpr:
		operands = append(operands, &n.Val)
	case *hclsyntax.IndexExpr:
		operands = append(operands, &n.Collection, &n.Key)
	case *hclsyntax.SplatExpr:
		operands = append(operands, &n.Source, &n.Each)
	case *hclsyntax.RelativeTraversalExpr:
		operands = append(operands, &n.Source)
	case *hclsyntax.ObjectConsExpr:
		for i := range n.Items {
			operands = append(operands, &n.Items[i].KeyExpr, &n.Items[i].ValueExpr)
		}
	case *hclsyntax.FunctionCallExpr:
		sequence = n.Args
	case *hclsyntax.TupleConsExpr:
		sequence = n.Exprs
	case *hclsyntax.TemplateExpr:
		sequence = n.Parts
	}

	for i := range sequence {
		operands = append(operands, &sequence[i])
	}
	return operands
}

// A meteredExpr is an expression that charges for its value. The embedded parentheses let HCL walk into it.
type meteredExpr struct {
	hclsyntax.ParenthesesExpr
	meter *meter
}

// Value implements hcl.Expression.
func (e *meteredExpr) Value(scope *hcl.EvalContext) (cty.Value, hcl.Diagnostics) {
	if e.meter.exhausted() {
		return e.meter.giveUp(errTooExpensive), nil
	}

	value, diags := e.Expression.Value(scope)
	size := measure(value)
	if !e.meter.charge(size.cost() + int64(len(diags))*diagnosticCost) {
		return e.meter.giveUp(errTooExpensive), nil
	}
	if size.outOfRange {
		return e.meter.giveUp(errOutOfRange), nil
	}

	return value, diags
}

// A valueSize is the size of a value, including everything nested in it.
type valueSize struct {
	bytes, elements int64
	// outOfRange is set if the value contains a huge number, or a string that converts to one.
	outOfRange bool
}

func measure(value cty.Value) (size valueSize) {
	size.add(value)
	return size
}

// cost has a quadratic term because cty compares every pair of elements when it converts a tuple to a list.
func (s *valueSize) cost() int64 { return s.bytes + s.elements*s.elements/4 }

func (s *valueSize) add(value cty.Value) {
	s.elements++
	s.bytes += elementCost

	switch {
	case !value.IsKnown() || value.IsNull():
	case value.Type() == cty.String:
		s.bytes += int64(len(value.AsString()))
		s.outOfRange = s.outOfRange || isHugeNumber(value.AsString())
	case value.Type() == cty.Number:
		exponent := value.AsBigFloat().MantExp(nil)
		s.bytes += numberCost
		s.outOfRange = s.outOfRange || max(exponent, -exponent) > maxDigits
	case value.CanIterateElements():
		for key, element := range value.Elements() {
			if s.cost() > fileBudget {
				return
			}
			if value.Type().IsObjectType() || value.Type().IsMapType() {
				s.bytes += int64(len(key.AsString()))
			}
			s.add(element)
		}
	}
}

func isHugeNumber(text string) bool {
	digits := len(text) - len(strings.TrimLeft(text, "+-.0123456789"))
	return digits > maxDigits || digits > 0 && hugeExponent.MatchString(text)
}
