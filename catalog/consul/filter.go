package consul

import (
	"fmt"

	"github.com/hashicorp/go-bexpr"
)

// The parser takes four times as long for each level of parentheses, so its steps are bounded.
const maxFilter, maxFilterSteps = 8 << 10, 1_000_000

// ParseFilter returns the tree of a filter expression.
func ParseFilter(expression string) (any, error) {
	if len(expression) > maxFilter {
		return nil, fmt.Errorf("%d bytes, at most %d are allowed", len(expression), maxFilter)
	}
	return bexpr.Parse("", []byte(expression), bexpr.MaxExpressions(maxFilterSteps))
}

// Filter compiles a filter expression about the fields of T. An empty one matches all. A
// value that it can't be applied to does not match.
func Filter[T any](expression string) (func(T) bool, error) {
	if expression == "" {
		return func(T) bool { return true }, nil
	}
	if _, err := ParseFilter(expression); err != nil {
		return nil, err
	}
	evaluator, err := bexpr.CreateEvaluatorForType(expression, nil, *new(T))
	if err != nil {
		return nil, err
	}
	return func(value T) bool {
		defer func() { _ = recover() }() // the library follows nil pointers
		match, err := evaluator.Evaluate(value)
		return match && err == nil
	}, nil
}
