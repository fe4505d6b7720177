package state

import (
	"cmp"
	"encoding"
	"encoding/json"
	"reflect"
	"slices"
	"strings"
)

// jsonField is a field in the JSON form of a Go type.
type jsonField struct {
	path, parent string
	optional     bool
	// index has the field's position in each struct that leads to it.
	index []int
}

// jsonFields lists the fields of a type at every depth. It looks through pointers, slices and maps,
// but not into types that encode themselves.
func jsonFields(typ reflect.Type, parent string, parentIndex []int) []jsonField {
	pointer := reflect.PointerTo(typ)
	switch {
	case pointer.Implements(reflect.TypeFor[json.Marshaler]()), pointer.Implements(reflect.TypeFor[encoding.TextMarshaler]()):
		return nil
	case slices.Contains([]reflect.Kind{reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map}, typ.Kind()):
		return jsonFields(typ.Elem(), parent, parentIndex)
	case typ.Kind() != reflect.Struct:
		return nil
	}

	var fields []jsonField
	for field := range typ.Fields() {
		name, options, _ := strings.Cut(field.Tag.Get("json"), ",")
		index := slices.Concat(parentIndex, field.Index)

		if field.Anonymous && name == "" {
			fields = append(fields, jsonFields(field.Type, parent, index)...)
			continue
		}
		if !field.IsExported() || name == "-" {
			continue
		}

		path := parent + "." + cmp.Or(name, field.Name)
		omitsEmpty := strings.Contains(options, "omitempty") && field.Type.Kind() != reflect.Struct
		fields = append(fields, jsonField{path, parent, omitsEmpty || strings.Contains(options, "omitzero"), index})
		fields = append(fields, jsonFields(field.Type, path, index)...)
	}
	return fields
}

// setField gives the field at index a nonzero value. With an empty index, it sets all of value.
func setField(value reflect.Value, index []int) {
	kind := value.Kind()
	switch {
	case kind == reflect.Pointer:
		value.Set(reflect.New(value.Type().Elem()))
		setField(value.Elem(), index)
	case kind == reflect.Slice:
		value.Set(reflect.MakeSlice(value.Type(), 1, 1))
		setField(value.Index(0), index)
	case kind == reflect.Array:
		setField(value.Index(0), index)
	case kind == reflect.Map:
		element := reflect.New(value.Type().Elem()).Elem()
		setField(element, index)
		value.Set(reflect.MakeMap(value.Type()))
		value.SetMapIndex(reflect.Zero(value.Type().Key()), element)
	case len(index) > 0:
		setField(value.Field(index[0]), index[1:])
	case kind == reflect.Struct:
		setStruct(value)
	case kind == reflect.String:
		value.SetString("x")
	case kind == reflect.Bool:
		value.SetBool(true)
	default:
		value.Set(reflect.ValueOf(1).Convert(value.Type()))
	}
}

func setStruct(value reflect.Value) {
	// Times and addresses have no exported fields.
	if parser, ok := reflect.TypeAssert[encoding.TextUnmarshaler](value.Addr()); ok {
		for _, text := range []string{"2030-01-01T00:00:00Z", "192.0.2.1", "192.0.2.1:80", "192.0.2.0/24"} {
			if parser.UnmarshalText([]byte(text)) == nil {
				return
			}
		}
	}

	for _, field := range value.Fields() {
		if field.CanSet() {
			setField(field, nil)
		}
	}
}
