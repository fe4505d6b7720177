package consul

import "strings"

// A Setting is one field of an object in a document, or the object itself if Key is empty.
type Setting struct {
	In Object
	// Key is the field's name as it is written.
	Key string
}

// Setting returns a field, or the object if name is empty. It marks nothing as read.
func (o Object) Setting(name string) Setting { return Setting{o, o.spelling(name)} }

// Path returns the setting's path in its document, such as "services[0].port".
func (s Setting) Path() string { return s.In.at(s.Key) }

// Value returns the setting's value, as encoding/json would decode it. It must not be modified.
func (s Setting) Value() any {
	if s.Key == "" {
		return s.In.fields
	}

	return s.In.fields[s.Key]
}

// IsSet reports whether the setting has a non-zero value.
func (s Setting) IsSet() bool { return isSet(s.Value()) }

// Children returns the fields of the objects that are the setting's value. It marks nothing as read.
func (s Setting) Children() (children []Setting) {
	values := list(s.Value())

	for i, value := range values {
		fields, _ := value.(map[string]any)

		inner := s.In.element(s.Key, i, fields)
		if len(values) == 1 {
			inner.path = s.Path()
		}

		for _, key := range inner.Keys() {
			children = append(children, Setting{inner, key})
		}
	}

	return children
}

// Origin returns the field that contains the object, or nil for the root of a document.
func (o Object) Origin() *Setting { return o.origin }

// IsElement reports whether the object was read as an element of a list.
func (o Object) IsElement() bool { return strings.HasSuffix(o.path, "]") }

// UnreadSettings returns the fields in and below o that were not asked for, including those with zero values.
func (o Object) UnreadSettings() (settings []Setting) {
	for _, key := range o.Keys() {
		inner, read := o.doc.read[o.at(key)]
		if !read {
			settings = append(settings, Setting{o, key})
		}

		for _, one := range inner {
			settings = append(settings, one.UnreadSettings()...)
		}
	}

	return settings
}
