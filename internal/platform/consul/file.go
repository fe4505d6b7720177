package consul

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"unicode/utf8"

	"github.com/hashicorp/hcl/hcl/ast"
	"github.com/hashicorp/hcl/hcl/parser"
	"github.com/hashicorp/hcl/hcl/scanner"
	"github.com/hashicorp/hcl/hcl/token"

	"github.com/meshd/meshd/internal/inputfile"
)

// maxDepth bounds the nesting of blocks, lists and labels. Real files stay below 20, and the
// parser's work grows with the square of the depth.
const maxDepth = 64

// Parse reads HCL 1, or JSON: an object, a list of objects, or several of these in a row.
func Parse(data []byte) ([]Object, error) {
	data = inputfile.Text(data)
	if !utf8.Valid(data) || bytes.IndexByte(data, 0) >= 0 {
		return nil, errors.New("invalid encoding: save the file as UTF-8")
	}
	data = bytes.ReplaceAll(bytes.ReplaceAll(data, []byte("\r\n"), []byte("\n")), []byte("\r"), []byte("\n"))
	if text := bytes.TrimSpace(data); len(text) == 0 || text[0] != '{' && text[0] != '[' {
		return parseHCL(data)
	}
	var all []Object
	for d := json.NewDecoder(bytes.NewReader(data)); ; {
		var value any
		if err := d.Decode(&value); errors.Is(err, io.EOF) {
			return all, nil
		} else if err != nil {
			at := int64(len(data))
			if syntax, ok := errors.AsType[*json.SyntaxError](err); ok {
				at = min(at, syntax.Offset)
			}
			return nil, fmt.Errorf("line %d: %w", 1+bytes.Count(data[:at], []byte("\n")), err)
		}
		for _, one := range list(value) {
			fields, ok := one.(map[string]any)
			if !ok {
				return nil, errors.New("the JSON must be an object or a list of objects")
			}
			all = append(all, NewObject(fields))
		}
	}
}

func parseHCL(data []byte) (all []Object, err error) {
	if err := checkDepth(data); err != nil {
		return nil, err
	}
	defer func() { // the library panics on numbers and escapes that are out of range
		if cause := recover(); cause != nil {
			all, err = nil, errors.New("a number or a string escape is out of range")
		}
	}()
	file, err := parser.Parse(data)
	if err != nil {
		return nil, err
	}
	fields, _ := fromHCL(file.Node).(map[string]any)
	return []Object{NewObject(fields)}, nil
}

// checkDepth refuses deep nesting before the recursive parser sees it.
func checkDepth(data []byte) error {
	s := scanner.New(data)
	s.Error = func(token.Pos, string) {} // the parser reports these
	var open []int                       // the depth outside each open bracket
	depth, labels := 0, 0
	for t := s.Scan(); t.Type != token.EOF; t = s.Scan() {
		switch t.Type {
		case token.IDENT, token.STRING:
			labels++
		case token.LBRACE, token.LBRACK:
			open, depth, labels = append(open, depth), depth+max(labels, 1), 0
			if depth > maxDepth {
				return fmt.Errorf("line %d: blocks and lists are nested more than %d levels deep: check for missing closing brackets", t.Pos.Line, maxDepth)
			}
		case token.RBRACE, token.RBRACK:
			if labels = 0; len(open) > 0 {
				open, depth = open[:len(open)-1], open[len(open)-1]
			}
		case token.COMMENT:
		default:
			labels = 0
		}
	}
	return nil
}

// fromHCL converts HCL to the values that JSON would produce: labels become nested objects, and repeated names become lists.
func fromHCL(node ast.Node) any {
	switch n := node.(type) {
	case *ast.ObjectType:
		return fromHCL(n.List)
	case *ast.ObjectList:
		fields := map[string]any{}
		for _, item := range n.Items {
			value := fromHCL(item.Val)
			for i := len(item.Keys) - 1; i > 0; i-- {
				value = map[string]any{fmt.Sprint(item.Keys[i].Token.Value()): value}
			}
			gather(fields, fmt.Sprint(item.Keys[0].Token.Value()), value)
		}
		return fields
	case *ast.ListType:
		values := []any{}
		for _, one := range n.List {
			values = append(values, fromHCL(one))
		}
		return values
	case *ast.LiteralType:
		if whole, ok := n.Token.Value().(int64); ok {
			return float64(whole)
		}
		return n.Token.Value()
	default:
		return nil
	}
}

// gather sets a field, or appends to it. It copies a list that it stores, so that later appends
// don't write into the document.
func gather(fields map[string]any, name string, value any) {
	if earlier := list(fields[name]); earlier != nil {
		value = append(earlier, list(value)...)
	} else if values, ok := value.([]any); ok {
		value = slices.Clone(values)
	}
	fields[name] = value
}

// list treats a single value as a one-element list.
func list(value any) []any {
	if values, ok := value.([]any); ok || value == nil {
		return values
	}
	return []any{value}
}
