package manifest

import (
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
)

// strict decodes JSON, rejecting unknown, duplicate and wrong-case names.
func strict(data []byte, into any) error {
	return json.Unmarshal(data, into, json.RejectUnknownMembers(true))
}

// explain records an error from strict as an actionable message.
func (d *document) explain(p *problems, into any, err error) {
	var s *json.SemanticError
	if !errors.As(err, &s) {
		p.add(d.line, "", "%v", err)
		return
	}
	path, n := d.root.at(s.JSONPointer)
	line := d.lineOf(path)
	if errors.Is(s.Err, json.ErrUnknownName) {
		name := s.JSONPointer.LastToken()
		if of := reflect.TypeOf(into); of == reflect.TypeFor[*catalog.Service]() && s.JSONPointer.Parent() == "" && fieldType(reflect.TypeFor[catalog.Definition](), name) != nil {
			p.add(line, path, "this field belongs in a service file in a host's services.d, not in a service resource: check service files with validate --services")
			return
		}
		p.add(line, path, "no such field%s", suggest(name, fieldNames(typeAt(reflect.TypeOf(into), s.JSONPointer.Parent()))))
		return
	}
	p.add(line, path, "%s", mismatch(s, n))
}

// mismatch says why a value does not fit its field.
func mismatch(s *json.SemanticError, n *node) string {
	kind := nodeNull
	text := ""
	if n != nil {
		kind, text = n.kind, n.text
	}
	t := s.GoType
	if t == nil {
		return "cannot be read: " + errText(s)
	}
	for t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	switch {
	case t == reflect.TypeFor[time.Time]() && kind == nodeString:
		return fmt.Sprintf("invalid timestamp %q: use a format such as \"2030-01-31T18:00:00Z\"", text)
	case t == reflect.TypeFor[time.Time]():
		return "expected a timestamp such as \"2030-01-31T18:00:00Z\", got " + kind.String()
	case isText(t) && kind == nodeString:
		return errText(s)
	case t.Name() == "Duration" && isText(t):
		return "expected a duration such as \"10s\", got " + kind.String()
	case isInt(t) && kind == nodeNumber && thousands.MatchString(text):
		return fmt.Sprintf("%s is ambiguous: use %s or %s", text, strings.TrimSuffix(text, ".000"), strings.ReplaceAll(text, ".", ""))
	case isInt(t) && kind == nodeNumber:
		return fmt.Sprintf("invalid value %s: expected an integer %s", text, rangeOf(t))
	}
	return "expected " + want(t) + ", got " + kind.String()
}

// errText returns the innermost error, which comes from the type that rejected the value.
func errText(s *json.SemanticError) string {
	if s.Err != nil {
		return s.Err.Error()
	}
	return s.Error()
}

// want describes the syntax expected for a Go type.
func want(t reflect.Type) string {
	switch {
	case isText(t) || t.Kind() == reflect.String:
		return "a quoted string"
	case isInt(t):
		return "an integer " + rangeOf(t)
	}
	switch t.Kind() {
	case reflect.Bool:
		return "true or false"
	case reflect.Float32, reflect.Float64:
		return "a number"
	case reflect.Slice, reflect.Array:
		return "a list"
	case reflect.Struct, reflect.Map:
		return "an object"
	default:
		return "a different type of value"
	}
}

func isInt(t reflect.Type) bool {
	return t.Kind() >= reflect.Int && t.Kind() <= reflect.Uint64
}

// rangeOf returns the range of an integer type in words.
func rangeOf(t reflect.Type) string {
	switch t.Kind() {
	case reflect.Uint8, reflect.Uint16, reflect.Uint32:
		return "from 0 to " + strconv.FormatUint(1<<t.Bits()-1, 10)
	case reflect.Uint, reflect.Uint64:
		return "greater than or equal to 0"
	default:
		return "of at most " + strconv.Itoa(t.Bits()) + " bits"
	}
}

type textUnmarshaler interface{ UnmarshalText([]byte) error }

func isText(t reflect.Type) bool {
	return reflect.PointerTo(t).Implements(reflect.TypeFor[textUnmarshaler]())
}

// typeAt follows a JSON pointer through a type. It returns nil if the pointer doesn't resolve.
func typeAt(t reflect.Type, pointer jsontext.Pointer) reflect.Type {
	for token := range pointer.Tokens() {
		for t != nil && t.Kind() == reflect.Pointer {
			t = t.Elem()
		}
		if t == nil {
			return nil
		}
		switch t.Kind() {
		case reflect.Struct:
			t = fieldType(t, token)
		case reflect.Slice, reflect.Array, reflect.Map:
			t = t.Elem()
		default:
			return nil
		}
	}
	return t
}

func fieldType(t reflect.Type, name string) reflect.Type {
	for _, f := range reflect.VisibleFields(t) {
		if fieldName(f) == name {
			return f.Type
		}
	}
	return nil
}

// fieldNames returns the names that a struct type has in JSON.
func fieldNames(t reflect.Type) []string {
	for t != nil && t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	if t == nil || t.Kind() != reflect.Struct {
		return nil
	}
	var names []string
	for _, f := range reflect.VisibleFields(t) {
		if name := fieldName(f); name != "" {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

func fieldName(f reflect.StructField) string {
	name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
	if name == "-" || !f.IsExported() {
		return ""
	}
	return name
}
