package traffic_test

import (
	"reflect"
	"strconv"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog/traffic"
)

// TestPortsInheritEverySetting fails if Settings.over omits a field, or copies it from the wrong one.
func TestPortsInheritEverySetting(t *testing.T) {
	t.Parallel()

	var values distinctValues
	policy := traffic.ServicePolicy{
		Settings: values.settings(),
		Ports:    []traffic.PortSettings{{Name: "inherits"}, {Name: "overrides", Settings: values.settings()}},
	}

	if diff := cmp.Diff(policy.Settings, policy.For("inherits")); diff != "" {
		t.Errorf("a port loses a setting of its policy: add the field to Settings.over (-want +got):\n%s", diff)
	}
	if diff := cmp.Diff(policy.Ports[1].Settings, policy.For("overrides")); diff != "" {
		t.Errorf("Settings.over replaces a port's own setting (-want +got):\n%s", diff)
	}
}

// distinctValues sets every field to a nonzero value, and never repeats a number or a string.
type distinctValues struct{ last int }

func (d *distinctValues) settings() traffic.Settings {
	var settings traffic.Settings
	d.fill(reflect.ValueOf(&settings).Elem())

	return settings
}

func (d *distinctValues) fill(v reflect.Value) {
	d.last++

	switch v.Kind() {
	case reflect.Struct:
		for _, field := range v.Fields() {
			d.fill(field)
		}
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		d.fill(v.Elem())
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		d.fill(v.Index(0))
	case reflect.Map:
		// Maps are merged, so only the same key overrides an entry.
		element := reflect.New(v.Type().Elem()).Elem()
		d.fill(element)
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(reflect.Zero(v.Type().Key()), element)
	case reflect.String:
		v.SetString(strconv.Itoa(d.last))
	case reflect.Bool:
		v.SetBool(true)
	default:
		v.Set(reflect.ValueOf(d.last).Convert(v.Type()))
	}
}
