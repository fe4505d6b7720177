package manifest

import (
	"cmp"
	"maps"
	"math/big"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/hcl/v2"
	"github.com/hashicorp/hcl/v2/hclsyntax"
	"github.com/zclconf/go-cty/cty"

	"github.com/meshd/meshd/catalog"
)

// An hclReader turns one HCL file into nodes.
type hclReader struct {
	*problems
	data []byte
}

// A kindNode is a block at the top of a file: its type and its value.
type kindNode struct {
	kind string
	node *node
}

// readHCL reads a file that contains the blocks described by table.
func readHCL(p *problems, data []byte, table map[string]Block) []kindNode {
	r := hclReader{problems: p, data: data}
	body := r.parse()
	if body == nil {
		return nil
	}
	for _, a := range sortedAttributes(body) {
		r.add(a.NameRange.Start.Line, "", "%q must be inside a block, such as %s", a.Name, exampleBlock(table))
	}
	var all []kindNode
	for _, b := range body.Blocks {
		spec, ok := table[b.Type]
		if !ok {
			r.add(b.TypeRange.Start.Line, "", "unknown resource kind %q%s: must be one of %s", b.Type,
				suggest(b.Type, tableNames(table)), strings.Join(tableNames(table), ", "))
			continue
		}
		all = append(all, kindNode{b.Type, r.block(b, spec)})
	}
	return all
}

// readHCLObject reads a configuration file, which is a single object.
func readHCLObject(p *problems, data []byte) *node {
	r := hclReader{problems: p, data: data}
	body := r.parse()
	if body == nil {
		return nil
	}
	n := &node{kind: nodeObject, line: 1}
	body.Blocks = nestLabels(body.Blocks)
	r.fill(n, body, nil)
	return n
}

// nestLabels rewrites configuration blocks whose label selects a backend: store "etcd" {} becomes store { etcd {} }.
func nestLabels(blocks hclsyntax.Blocks) hclsyntax.Blocks {
	var out hclsyntax.Blocks
	outer := map[string]*hclsyntax.Body{}
	for _, b := range blocks {
		if len(b.Labels) != 1 || b.Type != "store" && b.Type != "catalog" {
			out = append(out, b)
			continue
		}
		if outer[b.Type] == nil {
			outer[b.Type] = &hclsyntax.Body{}
			out = append(out, &hclsyntax.Block{Type: b.Type, TypeRange: b.TypeRange, Body: outer[b.Type]})
		}
		outer[b.Type].Blocks = append(outer[b.Type].Blocks, &hclsyntax.Block{Type: b.Labels[0], TypeRange: b.TypeRange, Body: b.Body})
	}
	return out
}

func (r *hclReader) parse() *hclsyntax.Body {
	if !r.scan() {
		return nil
	}
	f, diags := hclsyntax.ParseConfig(r.data, r.file, hcl.InitialPos)
	for _, d := range diags {
		r.diagnostic(d)
	}
	if diags.HasErrors() {
		return nil
	}
	body, ok := f.Body.(*hclsyntax.Body)
	if !ok {
		r.add(1, "", "invalid HCL")
		return nil
	}
	return body
}

// scan checks the tokens before the recursive parser runs. It rejects deep nesting and HCL constructs other than literal values.
func (r *hclReader) scan() bool {
	tokens, _ := hclsyntax.LexConfig(r.data, r.file, hcl.InitialPos)
	before := len(r.errs)
	depth, last := 0, hclsyntax.TokenNil
	for _, t := range tokens {
		line := t.Range.Start.Line
		switch t.Type { //nolint:exhaustive // the parser handles all other tokens
		case hclsyntax.TokenOBrace, hclsyntax.TokenOBrack, hclsyntax.TokenOParen:
			if depth++; depth > MaxDepth {
				r.add(line, "", "nested deeper than %d levels", MaxDepth)
				return false
			}
		case hclsyntax.TokenCBrace, hclsyntax.TokenCBrack, hclsyntax.TokenCParen:
			depth = max(0, depth-1)
		case hclsyntax.TokenTemplateInterp:
			r.add(line, "", "variables are not supported: for a literal \"${\", use \"$${\"")
		case hclsyntax.TokenTemplateControl:
			r.add(line, "", "templates are not supported: for a literal \"%%{\", use \"%%%%{\"")
		case hclsyntax.TokenBang, hclsyntax.TokenQuestion:
			r.add(line, "", "expressions are not supported: use a literal value")
		case hclsyntax.TokenMinus:
			if last == hclsyntax.TokenMinus {
				r.add(line, "", "expressions are not supported: use a literal value")
			}
		case hclsyntax.TokenStar:
			if last == hclsyntax.TokenOBrack {
				r.add(line, "", "expressions are not supported: for a wildcard, use \"*\" in quotes")
			}
		case hclsyntax.TokenNewline, hclsyntax.TokenComment:
			continue // the parser skips them inside brackets
		}
		last = t.Type
		if len(r.errs)-before >= maxSyntaxErrors {
			return false
		}
	}
	return len(r.errs) == before
}

// maxSyntaxErrors limits how many syntax errors are reported.
const maxSyntaxErrors = 10

func (r *hclReader) diagnostic(d *hcl.Diagnostic) {
	if d.Severity != hcl.DiagError || len(r.errs) >= maxSyntaxErrors {
		return
	}
	line, text := 0, ""
	if d.Subject != nil {
		line = d.Subject.Start.Line
		if d.Subject.CanSliceBytes(r.data) {
			text = string(d.Subject.SliceBytes(r.data))
		}
	}
	switch {
	case d.Summary == "Invalid escape sequence" && strings.HasPrefix(text, `\`):
		r.add(line, "", "invalid escape sequence %s: for a literal backslash, use %s", text, `\`+text)
	case d.Summary == "Attribute redefined":
		r.add(line, text, "specified twice: remove one")
	default:
		r.add(line, "", "%s: %s", d.Summary, strings.ReplaceAll(d.Detail, "\n", " "))
	}
}

// block converts a block that spec describes.
func (r *hclReader) block(b *hclsyntax.Block, spec Block) *node {
	n := &node{kind: nodeObject, line: b.TypeRange.Start.Line}
	if len(b.Labels) != len(spec.Labels) {
		r.add(n.line, "", "wrong number of block labels: expected %s {", blockForm(b.Type, spec))
		return n
	}
	for i, name := range spec.Labels {
		n.set(name, &node{kind: nodeString, line: b.LabelRanges[i].Start.Line, text: b.Labels[i]})
	}
	for _, a := range sortedAttributes(b.Body) {
		if slices.Contains(spec.Labels, a.Name) {
			r.add(a.NameRange.Start.Line, a.Name, "is already set by the block label: remove it")
		}
	}
	r.fill(n, b.Body, spec.Inside)
	return n
}

// fill adds the attributes and blocks in body to the object n.
func (r *hclReader) fill(n *node, body *hclsyntax.Body, inside map[string]Block) {
	given := len(n.names) // the fields set by block labels
	for _, a := range sortedAttributes(body) {
		if slices.Contains(n.names[:given], a.Name) {
			continue // reported by block
		}
		v := r.value(a.Expr)
		v.line = a.NameRange.Start.Line
		n.set(a.Name, v)
	}
	lists := map[string]*node{}
	for _, b := range body.Blocks {
		line := b.TypeRange.Start.Line
		spec, ok := inside[b.Type]
		if !ok {
			r.object(n, b, inside)
			continue
		}
		list := lists[spec.List]
		if list == nil {
			if old := n.get(spec.List); old != nil {
				r.add(line, spec.List, "is specified both as a list (on line %d) and as blocks: use only one form", old.line)
				continue
			}
			list = &node{kind: nodeArray, line: line}
			lists[spec.List] = list
			n.set(spec.List, list)
		}
		list.items = append(list.items, r.block(b, spec))
	}
}

// object adds an unlabeled block as an object under its own name.
func (r *hclReader) object(n *node, b *hclsyntax.Block, inside map[string]Block) {
	line := b.TypeRange.Start.Line
	if len(b.Labels) > 0 {
		r.add(line, b.Type, "unexpected label on this block%s", suggest(b.Type, tableNames(inside)))
		return
	}
	if old := n.get(b.Type); old != nil {
		r.add(line, b.Type, "specified twice, first on line %d: remove one", old.line)
		return
	}
	v := &node{kind: nodeObject, line: line}
	r.fill(v, b.Body, nil)
	n.set(b.Type, v)
}

// value converts a literal value. Anything else is recorded as a problem.
func (r *hclReader) value(expr hclsyntax.Expression) *node {
	line := expr.Range().Start.Line
	switch e := expr.(type) {
	case *hclsyntax.LiteralValueExpr:
		n, written := r.literal(e.Val, line), string(e.Range().SliceBytes(r.data))
		n.text = keepThousands(written, n.text)
		n.verbatim = n.text == written
		return n
	case *hclsyntax.ParenthesesExpr:
		n := r.value(e.Expression)
		n.verbatim = false // the Ansible collection marks the values that it has parsed this way
		return n
	case *hclsyntax.TemplateExpr:
		return r.template(e, line)
	case *hclsyntax.TupleConsExpr:
		n := &node{kind: nodeArray, line: line}
		for _, item := range e.Exprs {
			n.items = append(n.items, r.value(item))
		}
		return n
	case *hclsyntax.ObjectConsExpr:
		return r.objectExpr(e, line)
	case *hclsyntax.UnaryOpExpr:
		if v := r.value(e.Val); e.Op == hclsyntax.OpNegate && v.kind == nodeNumber && !strings.HasPrefix(v.text, "-") {
			v.text = "-" + v.text
			return v
		}
	case *hclsyntax.ScopeTraversalExpr:
		r.add(line, "", "%s is not a valid value, because variables are not supported: use a quoted string, such as %q", e.Traversal.RootName(), e.Traversal.RootName())
		return &node{line: line}
	}
	r.add(line, "", "expressions are not supported: use a literal value")
	return &node{line: line}
}

func (r *hclReader) template(e *hclsyntax.TemplateExpr, line int) *node {
	var text strings.Builder
	for _, part := range e.Parts {
		lit, ok := part.(*hclsyntax.LiteralValueExpr)
		if !ok || lit.Val.Type() != cty.String || lit.Val.IsNull() {
			r.add(line, "", "expressions are not supported: use a literal value")
			return &node{line: line}
		}
		text.WriteString(lit.Val.AsString())
	}
	return &node{kind: nodeString, line: line, text: text.String()}
}

func (r *hclReader) objectExpr(e *hclsyntax.ObjectConsExpr, line int) *node {
	n := &node{kind: nodeObject, line: line}
	for _, item := range e.Items {
		at := item.KeyExpr.Range().Start.Line
		key := &node{kind: nodeString, text: hcl.ExprAsKeyword(item.KeyExpr)}
		if wrapped, ok := item.KeyExpr.(*hclsyntax.ObjectConsKeyExpr); ok && key.text == "" {
			key = r.value(wrapped.Wrapped)
		}
		if key.kind != nodeString {
			r.add(at, "", "expected a field name, in quotes unless it is a plain identifier")
			continue
		}
		v := r.value(item.ValueExpr)
		v.line = at
		n.set(key.text, v)
	}
	return n
}

func (r *hclReader) literal(v cty.Value, line int) *node {
	switch {
	case v.IsNull():
		return &node{kind: nodeNull, line: line}
	case v.Type() == cty.Bool:
		return &node{kind: nodeBool, line: line, text: strconv.FormatBool(v.True())}
	case v.Type() == cty.String:
		return &node{kind: nodeString, line: line, text: v.AsString()}
	case v.Type() == cty.Number:
		if text, ok := numberText(v.AsBigFloat()); ok {
			return &node{kind: nodeNumber, line: line, text: text}
		}
		r.add(line, "", "the number is out of range")
	default:
		r.add(line, "", "expressions are not supported: use a literal value")
	}
	return &node{line: line}
}

// numberText returns the JSON text of a number. It rejects numbers that no field can hold, rather than expanding all their zeros.
func numberText(f *big.Float) (string, bool) {
	if f.IsInf() || f.MantExp(nil) > 64 || f.MantExp(nil) < -1024 {
		return "", false
	}
	if f.IsInt() {
		return f.Text('f', 0), true
	}
	return f.Text('g', -1), true
}

func sortedAttributes(body *hclsyntax.Body) []*hclsyntax.Attribute {
	return slices.SortedFunc(maps.Values(body.Attributes), func(a, b *hclsyntax.Attribute) int {
		return cmp.Compare(a.NameRange.Start.Byte, b.NameRange.Start.Byte)
	})
}

func tableNames(table map[string]Block) []string { return slices.Sorted(maps.Keys(table)) }

// exampleBlock returns the opening of one of the table's blocks, as an example for messages.
func exampleBlock(table map[string]Block) string {
	names := tableNames(table)
	return blockForm(names[len(names)-1], table[names[len(names)-1]])
}

// blockForm returns how a block starts, such as `intention "SOURCE" "DESTINATION"`.
func blockForm(name string, spec Block) string {
	for _, l := range spec.Labels {
		name += ` "` + strings.ToUpper(l) + `"`
	}
	return name
}

// suggest returns ` (did you mean "x"?)`, or "" when nothing is near.
func suggest(name string, candidates []string) string {
	if c := catalog.Closest(name, candidates); c != "" {
		return ` (did you mean "` + c + `"?)`
	}
	return ""
}
