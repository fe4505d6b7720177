package consul

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
)

// An Object is a part of a Consul document, parsed as leniently as Consul parses it: LocalBindPort
// equals local_bind_port, "80" equals 80, and a single block equals a list of one. Missing fields read
// as zero values.
//
// The document tracks which fields were read, so Unread finds every setting that a conversion skipped,
// including settings from future Consul versions. It is not safe for concurrent use.
type Object struct {
	fields map[string]any
	path   string
	doc    *document
	origin *Setting
}

type document struct {
	read     map[string][]Object // by path: the objects in that field, if any
	problems catalog.Problems
	notes    []Note
	noted    map[noteKey]bool
}

// A Note describes how a setting was converted.
type Note struct {
	// Field is the setting's path in the document. Empty means the whole document.
	Field string
	// Dropped is set if the setting has no effect in the mesh. Otherwise, it has a different effect.
	Dropped bool
	Text    string
	// Setting is the setting at Field.
	Setting Setting
	// Difference is nil unless the note comes from Differ.
	Difference *Difference
	// Unsafe is set if the note comes from DropUnsafe.
	Unsafe bool
}

type noteKey struct{ field, text, difference string }

// NewObject returns the root of a document, given values as decoded by encoding/json.
func NewObject(fields map[string]any) Object {
	return Object{fields: fields, doc: &document{read: map[string][]Object{}, noted: map[noteKey]bool{}}}
}

// Err returns the problems of the whole document as catalog.FieldErrors.
func (o Object) Err() error { return o.doc.problems.Err() }

// Notes returns the notes for the whole document.
func (o Object) Notes() []Note { return o.doc.notes }

// Fail records that Consul would not accept a field, or the object if name is empty.
func (o Object) Fail(name, format string, args ...any) {
	o.doc.problems.Add(o.at(o.spelling(name)), format, args...)
}

// Change notes that a field, or the object if name is empty, behaves differently in the mesh, in a way that can't
// change an outcome or that the importer's comparison finds by itself. Otherwise, use Differ.
func (o Object) Change(name, format string, args ...any) {
	o.note(name, Note{Text: fmt.Sprintf(format, args...)})
}

// Drop notes that a field, or the object if name is empty, has no effect in the mesh. That prevents an import from
// matching, unless the field is on the importer's reviewed list.
func (o Object) Drop(name, format string, args ...any) {
	o.drop(name, Note{Text: fmt.Sprintf(format, args...)})
}

// DropUnsafe is like Drop for a setting whose loss is unsafe, as defined by Difference.Unsafe.
func (o Object) DropUnsafe(name, format string, args ...any) {
	o.drop(name, Note{Text: fmt.Sprintf(format, args...), Unsafe: true})
}

func (o Object) drop(name string, n Note) {
	if o.Skip(name); name == "" {
		o.Skip(o.Keys()...)
	}

	n.Dropped = true
	o.note(name, n)
}

func (o Object) note(name string, n Note) {
	n.Setting = o.Setting(name)
	n.Field = n.Setting.Path()

	key := noteKey{field: n.Field, text: n.Text}
	if n.Difference != nil {
		key.difference = n.Difference.Name()
	}

	if !o.doc.noted[key] {
		o.doc.notes, o.doc.noted[key] = append(o.doc.notes, n), true
	}
}

// Skip marks fields as read, including everything nested in them.
func (o Object) Skip(names ...string) {
	for _, name := range names {
		o.doc.read[o.at(o.spelling(name))] = nil
	}
}

// Unread returns the paths of the fields in and below o that are set and were not asked for.
func (o Object) Unread() (paths []string) {
	for _, s := range o.UnreadSettings() {
		if s.IsSet() {
			paths = append(paths, s.Path())
		}
	}
	return paths
}

func isSet(value any) bool {
	switch v := value.(type) {
	case map[string]any:
		return slices.ContainsFunc(slices.Collect(maps.Values(v)), isSet)
	case []any:
		return slices.ContainsFunc(v, isSet)
	default:
		return v != nil && v != "" && v != "0s" && v != false && v != 0.0
	}
}

// Keys returns the names of the fields as they are written, sorted.
func (o Object) Keys() []string { return slices.Sorted(maps.Keys(o.fields)) }

// Has reports whether any of the fields has a non-zero value. It doesn't mark them as read.
func (o Object) Has(names ...string) bool {
	return slices.ContainsFunc(names, func(name string) bool { return isSet(o.fields[o.spelling(name)]) })
}

// Exists reports whether the object is in the document, even if it is empty.
func (o Object) Exists() bool { return o.fields != nil }

func (o Object) at(key string) string {
	if o.path == "" || key == "" {
		return o.path + key
	}
	return o.path + "." + key
}

// SameKey reports whether two keys name the same field, such as LocalBindPort and local_bind_port.
func SameKey(a, b string) bool {
	return strings.EqualFold(strings.ReplaceAll(a, "_", ""), strings.ReplaceAll(b, "_", ""))
}

// spelling returns the document's spelling of a field name. Any second spelling remains unread.
func (o Object) spelling(name string) string {
	if _, exact := o.fields[name]; exact {
		return name
	}
	found := ""
	for key := range o.fields {
		if key > found && SameKey(key, name) {
			found = key
		}
	}
	return cmp.Or(found, name)
}

func (o Object) get(name string) any {
	key := o.spelling(name)
	value, ok := o.fields[key]
	if ok {
		o.doc.read[o.at(key)] = nil
	}
	return value
}

// Objects reads a list of objects.
func (o Object) Objects(name string) []Object {
	var all []Object
	key := o.spelling(name)
	for i, value := range list(o.get(name)) {
		if fields, ok := value.(map[string]any); ok {
			all = append(all, o.element(key, i, fields))
		} else if value != nil {
			o.Fail(name, "must be a block or an object")
		}
	}
	o.doc.read[o.at(key)] = all
	return all
}

func (o Object) element(key string, index int, fields map[string]any) Object {
	return Object{fields, fmt.Sprintf("%s[%d]", o.at(key), index), o.doc, &Setting{o, key}}
}

// Object reads one object. Multiple blocks with the same name are merged.
func (o Object) Object(name string) Object {
	inner := Object{path: o.path + "." + cmp.Or(o.spelling(name), `""`), doc: o.doc, origin: &Setting{o, o.spelling(name)}}
	inner.path = strings.TrimPrefix(inner.path, ".")
	for _, part := range o.Objects(name) {
		if inner.fields == nil {
			inner.fields = map[string]any{}
		}
		for key, value := range part.fields {
			gather(inner.fields, key, value)
		}
	}
	o.doc.read[o.at(o.spelling(name))] = []Object{inner}
	return inner
}

// Texts reads a list of strings.
func (o Object) Texts(name string) (all []string) {
	for _, value := range list(o.get(name)) {
		switch v := value.(type) {
		case string:
			all = append(all, v)
		case float64:
			all = append(all, strconv.FormatFloat(v, 'f', -1, 64))
		case bool:
			all = append(all, strconv.FormatBool(v))
		default:
			o.Fail(name, "must be a string, number or boolean")
		}
	}
	return all
}

// Text reads a string.
func (o Object) Text(name string) string {
	all := o.Texts(name)
	if len(all) > 1 {
		o.Fail(name, "has %d values: expected one", len(all))
	}
	return cmp.Or(all...)
}

// Map reads an object of strings; nil if it is empty.
func (o Object) Map(name string) (all map[string]string) {
	inner := o.Object(name)
	for _, key := range inner.Keys() {
		if all == nil {
			all = map[string]string{}
		}
		all[key] = inner.Text(key)
	}
	return all
}

// Bool reads true or false.
func (o Object) Bool(name string) bool {
	on, err := strconv.ParseBool(cmp.Or(o.Text(name), "false"))
	if err != nil {
		o.Fail(name, "must be true or false")
	}
	return on
}

// Number reads a number between 0 and limit.
func (o Object) Number(name string, limit float64) float64 {
	text := cmp.Or(o.Text(name), "0")
	n, err := strconv.ParseFloat(text, 64)
	if err != nil || math.IsNaN(n) || n < 0 || n > limit {
		o.Fail(name, "invalid value %q: must be a number from 0 to %.0f", text, limit)
		return 0
	}
	return n
}

// Int reads a count.
func (o Object) Int(name string) int { return int(o.Number(name, math.MaxInt32)) }

// Integer reads a whole number of either sign.
func (o Object) Integer(name string) int {
	text := cmp.Or(o.Text(name), "0")
	n, err := strconv.Atoi(text)
	if err != nil {
		o.Fail(name, "invalid value %q: must be a whole number", text)
	}
	return n
}

// Port reads the number of a port.
func (o Object) Port(name string) uint16 { return uint16(o.Number(name, math.MaxUint16)) }

// Duration reads "10s", or a number of nanoseconds.
func (o Object) Duration(name string) catalog.Duration {
	text := cmp.Or(o.Text(name), "0")
	if _, err := strconv.Atoi(text); err == nil {
		text += "ns"
	}
	d, err := time.ParseDuration(text)
	if err != nil {
		o.Fail(name, "invalid value %q: expected a duration such as \"10s\"", text)
	}
	return catalog.Duration(d)
}

// Without returns the object without some fields, in the same document.
func (o Object) Without(names ...string) Object {
	o.fields = maps.Clone(o.fields)
	for _, name := range names {
		delete(o.fields, o.spelling(name))
	}
	return o
}

// Anew returns the object as the root of a new document, with no fields marked as read.
func (o Object) Anew() Object { return NewObject(o.fields) }

// Decode stores the object in a type of Consul's API, as encoding/json would. It marks no fields as read.
func (o Object) Decode(into any) error {
	data, err := json.Marshal(o.fields)
	if err != nil {
		return err
	}
	return json.Unmarshal(data, into)
}

// Equal reports whether both objects have identical fields.
func (o Object) Equal(other Object) bool { return reflect.DeepEqual(o.fields, other.fields) }
