package manifest

import (
	"bytes"
	"errors"
	"fmt"
	"reflect"
	"slices"

	"github.com/meshd/meshd/catalog"
)

// A Kind is a resource kind that a file can contain. The package has no built-in kinds: callers specify the
// ones they accept.
type Kind struct {
	name   string
	block  Block
	of     reflect.Type
	decode func(*problems, *document) (value any, id string)
}

// NewKind returns a Kind whose resources decode into the given struct type. block describes their HCL syntax, and id returns the
// identifier of a valid resource within its kind, such as "vm-017" or "web → api".
func NewKind(name string, block Block, of reflect.Type, id func(any) string) Kind {
	return Kind{name: name, block: block, of: of, decode: func(p *problems, d *document) (any, string) {
		v := reflect.New(of)
		d.decode(p, v.Interface())
		value := v.Elem().Interface()
		return value, id(value)
	}}
}

// A Resource is a decoded and validated resource from a file.
type Resource struct {
	// Kind and Name are the kind's name and the resource's ID, as defined by NewKind.
	Kind, Name string
	// Value is a struct of the kind's type, without defaults filled in.
	Value any
	// JSON is the resource as written in the file, without the kind, and with canonical spellings (see CanonicalJSON).
	JSON []byte

	kind Kind
	file string
	doc  *document
}

// Place returns the "file:line" of a field such as "rules[0].to", or of its nearest enclosing value.
func (r Resource) Place(field string) string {
	return fmt.Sprintf("%s:%d", r.file, r.doc.lineOf(field))
}

// Load reads, decodes and validates a file of resources of the given kinds, in file order. It rejects unknown fields and
// duplicate resources. On error, it reports all problems found (see Errors) and returns no resources.
func Load(filename string, data []byte, kinds []Kind) ([]Resource, error) {
	blocks, byName := map[string]Block{}, map[string]Kind{}
	for _, k := range kinds {
		blocks[k.name], byName[k.name] = k.block, k
	}
	docs, err := parse(filename, data, blocks, "")
	if err != nil {
		return nil, err
	}
	p := &problems{file: filename}
	var all []Resource
	first := map[[2]string]int{}
	for i := range docs {
		d, before := &docs[i], len(p.errs)
		d.canonicalize(byName[d.kind].of) // before a guard inspects it
		value, name := byName[d.kind].decode(p, d)
		d.checkLimits(p, LimitsOf(d.kind))
		if len(p.errs) > before {
			continue
		}
		id := [2]string{d.kind, name}
		if line, ok := first[id]; ok {
			p.add(d.line, "", "%s %s is defined twice, first on line %d: remove one", d.kind, name, line)
			continue
		}
		first[id] = d.line
		all = append(all, Resource{Kind: d.kind, Name: name, Value: value, JSON: d.json, kind: byName[d.kind], file: filename, doc: d})
	}
	if err := p.err(); err != nil {
		return nil, err
	}
	return all, nil
}

// The kinds in service files.
const (
	serviceKind = "service"
	// NodeCheckKind is a health check that applies to every instance on the host.
	NodeCheckKind = "node_check"
)

// A ServiceFile is the content of a file in services.d, in file order.
type ServiceFile struct {
	Definitions []catalog.Definition
	NodeChecks  []catalog.Check
}

// Definitions is like ReadServiceFile, but returns only the service definitions.
func Definitions(filename string, data []byte) ([]catalog.Definition, error) {
	file, err := ReadServiceFile(filename, data)
	return file.Definitions, err
}

// ReadServiceFile reads, decodes and validates a service file. In YAML and JSON, the kind defaults to service. Two
// definitions with the same service and ID are an error. On error, it reports all problems found (see Errors) and
// returns an empty file.
func ReadServiceFile(filename string, data []byte) (ServiceFile, error) {
	docs, err := parse(filename, data, definitionBlocks(), serviceKind)
	if err != nil {
		return ServiceFile{}, err
	}
	p := &problems{file: filename}
	nodeChecks := decodeNodeChecks(p, ofKind(docs, NodeCheckKind))
	docs = ofKind(docs, serviceKind)
	var all []catalog.Definition
	for i := range docs {
		docs[i].canonicalize(reflect.TypeFor[catalog.Definition]())
		d := decodeAs[catalog.Definition](p, &docs[i])
		if port := docs[i].root.get("port"); d.Port == 0 && port != nil && port.text == "0" {
			// Zero decodes the same as an omitted port, which means a client-only service.
			p.add(port.line, "port", "must be between 1 and 65535; omit the field if the service is only a client")
		}
		if n := slices.IndexFunc(all, func(o catalog.Definition) bool {
			return o.Ref() == d.Ref() && o.InstanceID() == d.InstanceID()
		}); n >= 0 {
			p.add(docs[i].line, "id", "service %s with id %q is also defined on line %d: give one of them a different id",
				d.Ref().Short(), d.InstanceID(), docs[n].line)
		}
		all = append(all, d)
	}
	if err := p.err(); err != nil {
		return ServiceFile{}, err
	}
	return ServiceFile{Definitions: all, NodeChecks: nodeChecks}, nil
}

func ofKind(docs []document, kind string) []document {
	return slices.DeleteFunc(slices.Clone(docs), func(d document) bool { return d.kind != kind })
}

func decodeNodeChecks(p *problems, docs []document) (all []catalog.Check) {
	for i := range docs {
		docs[i].canonicalize(reflect.TypeFor[catalog.Check]())

		c := decodeAs[catalog.Check](p, &docs[i])
		if c.Role != "" {
			p.add(docs[i].lineOf("role"), "role", "only a service's own check can determine its role")
		}

		if n := slices.IndexFunc(all, func(other catalog.Check) bool { return other.Name == c.Name }); n >= 0 {
			p.add(docs[i].line, "name", "node check %q is also defined on line %d: rename one of them", c.Name, docs[n].line)
		}

		all = append(all, c)
	}

	return all
}

// DecodeConfig strictly decodes a configuration file into the struct that into points to, whose existing values act as
// defaults. Fields are matched by their json tags, and an unlabeled HCL block is a nested struct. If the struct has a Validate
// method, its field errors get line numbers. On error, the struct may be partially filled.
func DecodeConfig(filename string, data []byte, into any) error {
	return decodeObject(filename, data, into, func(d *document) { d.canonicalize(reflect.TypeOf(into).Elem()) })
}

// DecodeJSON is like DecodeConfig for the body of a request, but accepts only canonical spellings.
func DecodeJSON(data []byte, into any) error {
	return decodeObject("body.json", data, into, func(*document) {})
}

// decodeObject decodes a file that has a single object. It calls prepare first, unless the file is JSON that is valid as written.
func decodeObject(filename string, data []byte, into any, prepare func(*document)) error {
	p := &problems{file: filename}
	var root *node
	switch f, data := formatOf(p, data); f {
	case formatHCL:
		root = readHCLObject(p, data)
	case formatJSON:
		if decodeFast(data, into) {
			return nil
		}
		fallthrough
	case formatYAML:
		switch nodes := roots(p, f, data); len(nodes) {
		case 0:
			root = &node{kind: nodeObject, line: 1}
		case 1:
			root = nodes[0]
		default:
			p.add(nodes[1].line, "", "the file contains multiple documents, but only one is allowed")
		}
	case formatNone:
	}
	if err := p.err(); err != nil {
		return err
	}
	if root == nil {
		return &Error{File: filename, Problem: "cannot be read"}
	}
	if root.kind != nodeObject {
		return &Error{File: filename, Line: root.line, Problem: "the document is " + root.kind.String() + ", but must be an object with fields and values"}
	}
	d := newDocument(p, "", root)
	if len(p.errs) == 0 {
		prepare(&d)
		d.decode(p, into)
	}
	return p.err()
}

// decodeFast is the fast path for JSON. It decodes and validates data, and reports whether that succeeded. If not, into is
// unchanged and the caller must locate the problem.
func decodeFast(data []byte, into any) bool {
	if len(data) == 0 || bytes.IndexByte(data, '{') < 0 {
		return false // an empty file counts as an empty object, but null is not an object
	}
	fresh := reflect.New(reflect.TypeOf(into).Elem())
	fresh.Elem().Set(reflect.ValueOf(into).Elem())
	if strict(data, fresh.Interface()) != nil {
		return false
	}
	if catalog.Validate(fresh.Interface(), data) != nil {
		return false
	}
	reflect.ValueOf(into).Elem().Set(fresh.Elem())
	return true
}

// decodeAs decodes and validates the document as a T, recording all problems.
func decodeAs[T any](p *problems, d *document) T {
	var v T
	d.decode(p, &v)
	return v
}

// decode decodes and validates the document into a pointer, recording all
// problems.
func (d *document) decode(p *problems, into any) {
	if err := strict(d.json, into); err != nil {
		d.explain(p, into, err)
		return
	}
	// Only field errors have a position. Other errors are reported at the document's first line.
	if err := catalog.Validate(into, d.json); err != nil {
		if _, ok := errors.AsType[*catalog.FieldError](err); !ok {
			p.add(d.line, "", "%v", err)
			return
		}
		for _, f := range catalog.FieldErrors(err) {
			p.add(d.lineOf(f.Field), f.Field, "%s", f.Problem)
		}
	}
}
