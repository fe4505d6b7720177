package manifest

import (
	"encoding/json/jsontext"
	"encoding/json/v2"
	"fmt"
	"regexp"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/meshd/meshd/internal/terminal"
)

// YAML returns the resource as a document that starts with its kind and that Load
// reads back: fields in the order of the struct, maps sorted, no defaults added.
func (r Resource) YAML() ([]byte, error) {
	n, err := valueNode(r.Value)
	if err != nil {
		return nil, err
	}
	n.names = append([]string{"kind"}, n.names...)
	n.items = append([]*node{{kind: nodeString, text: r.Kind}}, n.items...)
	return n.marshalYAML()
}

// YAML returns any value that encodes as JSON in YAML, its fields in the same
// order.
func YAML(v any) ([]byte, error) {
	n, err := valueNode(v)
	if err != nil {
		return nil, err
	}
	return n.marshalYAML()
}

// marshalYAML escapes what the encoder leaves raw, such as bidirectional overrides. yamlText has put those in double quotes.
func (n *node) marshalYAML() ([]byte, error) {
	text, err := yaml.Marshal(n.yaml())
	return []byte(terminal.Text(string(text))), err
}

func valueNode(v any) (*node, error) {
	text, err := json.Marshal(v, json.Deterministic(true), jsontext.AllowInvalidUTF8(false))
	if err != nil {
		return nil, fmt.Errorf("encode %T as JSON: %w", v, err)
	}
	p := &problems{}
	n := readJSON(p, text)
	if err := p.err(); err != nil {
		return nil, fmt.Errorf("encode %T: %w", v, err)
	}
	return n, nil
}

// old matches scalars that YAML 1.1 parsers, such as Ansible's and Ruby's, don't read as strings: the implicit types of
// https://yaml.org/type/. In YAML 1.1, numbers may contain colons (22:30 is 1350), and "=" and "<<" are special.
var old = regexp.MustCompile(`^(?:(?i:y|yes|n|no|true|false|on|off|null)|~|=|<<|` +
	`[-+]?(?:0b[01_]+|0x[0-9a-fA-F_]+|[0-9][0-9_]*(?::[0-5]?[0-9])*(?:\.[0-9_]*)?(?:[eE][-+]?[0-9]+)?|\.[0-9_]+(?:[eE][-+]?[0-9]+)?|\.(?i:inf))|` +
	`\.(?i:nan)|[0-9]{4}-[0-9]{1,2}-[0-9]{1,2}(?:[Tt \t].*)?)$`)

// yamlText returns a YAML string node. The encoder itself quotes anything that YAML 1.2 would read as another type.
func yamlText(text string) *yaml.Node {
	y := &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: text}
	if old.MatchString(text) || terminal.Text(text) != text {
		y.Style = yaml.DoubleQuotedStyle
	}
	return y
}

// yaml converts the tree.
func (n *node) yaml() *yaml.Node {
	y := &yaml.Node{Kind: yaml.ScalarNode, Value: n.text}
	switch n.kind {
	case nodeNull:
		y.Tag, y.Value = "!!null", "null"
	case nodeBool:
		y.Tag = "!!bool"
	case nodeNumber:
		y.Tag = "" // as written, except that YAML 1.1 would read 1e+21 as a string
		if e := strings.IndexByte(n.text, 'e'); e >= 0 && !strings.Contains(n.text, ".") {
			y.Value = n.text[:e] + ".0" + n.text[e:]
		}
	case nodeString:
		return yamlText(n.text)
	case nodeArray:
		y.Kind = yaml.SequenceNode
		for _, item := range n.items {
			y.Content = append(y.Content, item.yaml())
		}
	case nodeObject:
		y.Kind = yaml.MappingNode
		for i, name := range n.names {
			y.Content = append(y.Content, yamlText(name), n.items[i].yaml())
		}
	}
	return y
}
