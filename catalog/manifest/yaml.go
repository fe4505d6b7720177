package manifest

import (
	"bytes"
	"errors"
	"io"
	"math/big"
	"regexp"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"
)

// readYAML reads every document of a YAML file.
func readYAML(p *problems, data []byte) []*node {
	var all []*node
	dec := yaml.NewDecoder(bytes.NewReader(data))
	for {
		var doc yaml.Node
		err := dec.Decode(&doc)
		if errors.Is(err, io.EOF) {
			return all
		}
		if err != nil {
			line, text := yamlError(err)
			if at := tabbed(data, line); at > 0 {
				line, text = at, "invalid YAML: the line is indented with a tab, but only spaces are allowed"
			}
			p.add(line, "", "%s", text)
			return nil
		}
		if doc.Kind != yaml.DocumentNode || len(doc.Content) != 1 {
			continue
		}
		if n := doc.Content[0]; n.Kind != yaml.ScalarNode || n.ShortTag() != "!!null" {
			all = append(all, yamlNode(p, n, MaxDepth))
		}
	}
}

// yamlNode converts a value. It accepts only constructs that JSON also has.
func yamlNode(p *problems, y *yaml.Node, depth int) *node {
	n := &node{line: y.Line}
	switch {
	case y.Kind == yaml.AliasNode || y.Anchor != "":
		p.add(y.Line, "", "anchors and aliases are not supported: write out the value")
	case depth < 0:
		p.add(y.Line, "", "nested deeper than %d levels", MaxDepth)
	case y.Kind == yaml.SequenceNode:
		n.kind = nodeArray
		for _, item := range y.Content {
			n.items = append(n.items, yamlNode(p, item, depth-1))
		}
	case y.Kind == yaml.MappingNode:
		n.kind = nodeObject
		for i := 0; i+1 < len(y.Content); i += 2 {
			key := y.Content[i]
			switch {
			case key.ShortTag() == "!!merge":
				p.add(key.Line, "", "merge keys are not supported: write out the fields")
				continue
			case key.Kind != yaml.ScalarNode || key.Anchor != "":
				p.add(key.Line, "", "field names must be strings")
				continue
			}
			v := yamlNode(p, y.Content[i+1], depth-1)
			v.line = key.Line
			n.set(key.Value, v)
		}
	case y.Kind == yaml.ScalarNode:
		yamlScalar(p, y, n)
		n.verbatim = n.text == y.Value
	default:
		p.add(y.Line, "", "invalid YAML")
	}
	return n
}

func yamlScalar(p *problems, y *yaml.Node, n *node) {
	n.kind, n.text = nodeString, y.Value
	tag := y.ShortTag()
	if tag == "!!float" && leadingZeros.MatchString(y.Value) { // the parser reads 095 as a float, because it is not valid octal
		tag = "!!int"
	}
	switch tag {
	case "!!str", "!!timestamp":
	case "!!null":
		n.kind = nodeNull
	case "!!bool":
		n.kind, n.text = nodeBool, strings.ToLower(y.Value)
		if n.text != "true" && n.text != "false" {
			p.add(y.Line, "", "invalid boolean %q: use true, false or a quoted string", y.Value)
		}
	case "!!int":
		v, ok := new(big.Int).SetString(TrimLeadingZeros(y.Value), 0)
		if !ok || v.BitLen() > 64 {
			p.add(y.Line, "", "%s: the number is out of range", y.Value)
			return
		}
		n.kind, n.text = nodeNumber, v.String()
	case "!!float":
		v, err := strconv.ParseFloat(strings.ReplaceAll(y.Value, "_", ""), 64)
		text := strconv.FormatFloat(v, 'g', -1, 64)
		if err != nil || v-v != 0 { // infinity and NaN
			p.add(y.Line, "", "%s: the number is out of range", y.Value)
			return
		}
		n.kind, n.text = nodeNumber, keepThousands(y.Value, text)
	default:
		p.add(y.Line, "", "tags are not supported: remove %s", y.Tag)
	}
}

// tabbed returns the number of a tab-indented line at or next to line, or 0 if there is none. The parser itself reports only an
// unexpected character.
func tabbed(data []byte, line int) int {
	lines := bytes.Split(data, []byte("\n"))
	for _, at := range []int{line, line - 1, line + 1} {
		if at < 1 || at > len(lines) {
			continue
		}
		text := lines[at-1]
		if indent := text[:len(text)-len(bytes.TrimLeft(text, " \t"))]; bytes.IndexByte(indent, '\t') >= 0 {
			return at
		}
	}
	return 0
}

var yamlLine = regexp.MustCompile(`^(?:yaml: )?(?:unmarshal errors:\s*)?(?:line ([0-9]+): )?(.*)$`)

// yamlError extracts the line number from a YAML parser error.
func yamlError(err error) (int, string) {
	m := yamlLine.FindStringSubmatch(strings.ReplaceAll(err.Error(), "\n", " "))
	if m == nil {
		return 0, err.Error()
	}
	line, convErr := strconv.Atoi(m[1])
	if convErr != nil {
		line = 1 // the parser omits the line number for the first line
	}
	return line, "invalid YAML: " + m[2]
}
