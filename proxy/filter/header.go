package filter

import (
	"slices"
	"strings"
)

// A Field is one line of a head.
type Field struct{ Name, Value string }

// A Header is the fields of a head, in their order and spelling. It lacks those of the connection, such as Host and Content-Length, and
// those of the mesh. To add one of these, or a field that is not valid, fails the request.
type Header []Field

// Get returns the first value of a name in any case, or "".
func (h Header) Get(name string) string {
	for _, f := range h {
		if strings.EqualFold(f.Name, name) {
			return f.Value
		}
	}
	return ""
}

// Values returns all values of a name in any case.
func (h Header) Values(name string) (values []string) {
	for _, f := range h {
		if strings.EqualFold(f.Name, name) {
			values = append(values, f.Value)
		}
	}
	return values
}

// Add appends a field.
func (h *Header) Add(name, value string) { *h = append(*h, Field{name, value}) }

// Set is Del and Add.
func (h *Header) Set(name, value string) {
	h.Del(name)
	h.Add(name, value)
}

// Del removes the fields of a name in any case, and those that differ from it only by "_" and "-": many applications can't tell them apart.
func (h *Header) Del(name string) {
	dashed := func(s string) string { return strings.ReplaceAll(s, "_", "-") }
	name = dashed(name)
	*h = slices.DeleteFunc(*h, func(f Field) bool { return len(f.Name) == len(name) && strings.EqualFold(dashed(f.Name), name) })
}
