package manifest

import (
	"slices"
	"strings"
)

// A document is one resource of a file before it is decoded.
type document struct {
	kind string
	// json is the resource without its kind. It is valid JSON without
	// duplicate names; it need not fit the kind.
	json []byte
	line int // where the resource starts

	root  *node
	lines map[string]int
}

// lineOf returns the line of a field, such as "checks[0].interval", or of the
// nearest value around it.
func (d *document) lineOf(path string) int {
	for {
		if line, ok := d.lines[path]; ok {
			return line
		}
		i := strings.LastIndexAny(path, ".[")
		if i < 0 {
			return d.line
		}
		path = path[:i]
	}
}

// parse splits a file into documents of the kinds in table, in file order. The extension (.hcl, .yaml, .yml or .json) selects
// the format. A document without a kind defaults to orElse, or is an error if orElse is empty. On error, parse reports all
// problems found and returns no documents.
func parse(filename string, data []byte, table map[string]Block, orElse string) ([]document, error) {
	p := &problems{file: filename}
	var all []kindNode
	switch format, data := formatOf(p, data); format {
	case formatHCL:
		all = readHCL(p, data, table)
	case formatYAML, formatJSON:
		all = kinds(p, roots(p, format, data), orElse, tableNames(table))
	case formatNone:
	}
	docs := make([]document, 0, len(all))
	for _, t := range all {
		docs = append(docs, newDocument(p, t.kind, t.node))
	}
	if err := p.err(); err != nil {
		return nil, err
	}
	return docs, nil
}

func newDocument(p *problems, kind string, root *node) document {
	d := document{kind: kind, line: root.line, root: root, lines: map[string]int{}}
	root.duplicates("", p)
	root.positions("", d.lines)
	d.json = root.appendJSON(nil)
	return d
}

// roots returns the documents of a YAML or JSON file.
func roots(p *problems, f format, data []byte) []*node {
	if f == formatYAML {
		return readYAML(p, data)
	}
	n := readJSON(p, data)
	switch {
	case n == nil:
		return nil
	case n.kind == nodeArray:
		return n.items
	default:
		return []*node{n}
	}
}

// kinds extracts the kind from each document.
func kinds(p *problems, nodes []*node, orElse string, known []string) []kindNode {
	var all []kindNode
	for _, n := range nodes {
		if n.kind != nodeObject {
			p.add(n.line, "", "expected a resource with a kind field, got %s", n.kind)
			continue
		}
		if inner := wrapped(n, known); inner != nil {
			all = append(all, inner...)
			continue
		}
		kind := n.get("kind")
		switch {
		case kind == nil && orElse != "":
			all = append(all, kindNode{orElse, n})
		case kind == nil:
			p.add(n.line, "kind", "missing: must be one of %s", strings.Join(known, ", "))
		case kind.kind != nodeString || !slices.Contains(known, strings.ToLower(kind.text)):
			p.add(kind.line, "kind", "unknown resource kind %q%s: must be one of %s", kind.text,
				suggest(kind.text, known), strings.Join(known, ", "))
		default:
			rest := n.without("kind")
			if len(n.names)-len(rest.names) > 1 {
				p.add(n.line, "kind", "specified twice: remove one")
			}
			all = append(all, kindNode{strings.ToLower(kind.text), rest})
		}
	}
	return all
}

// wrapped unwraps an object whose only key names a kind, as in Consul's files: {"service": {…}} or {"services": [{…}, {…}]}. It
// returns nil for any other object.
func wrapped(n *node, known []string) []kindNode {
	if len(n.names) != 1 {
		return nil
	}
	kind := strings.TrimSuffix(n.names[0], "s")
	if !slices.Contains(known, kind) {
		return nil
	}
	items := []*node{n.items[0]}
	if n.items[0].kind == nodeArray {
		items = n.items[0].items
	}
	var all []kindNode
	for _, item := range items {
		if item.kind != nodeObject {
			return nil
		}
		all = append(all, kindNode{kind, item})
	}
	return all
}
