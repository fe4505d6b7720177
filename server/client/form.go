package client

import (
	"bytes"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
)

// A Form describes the fields that users set on resources of one kind.
type Form struct {
	Kind Kind
	// Type is the spec's struct type. A pointer to it has a Validate method.
	Type reflect.Type
	// Labels are the fields that name a resource, in the order of an HCL block's labels.
	Labels []string
	// Elements maps the singular name of each list of named elements to the list's name: "port" → "ports".
	Elements map[string]string

	// read returns a spec with its defaults filled in, and the parts of its Ref.
	read func(spec any) (full any, parts []string)
}

// Forms returns a Form for every writable kind, in the order of Kinds.
func Forms() []Form {
	var all []Form
	for _, row := range kinds {
		if row.form != nil {
			f := *row.form
			f.Kind = row.kind
			all = append(all, f)
		}
	}
	return all
}

// Validate reports what is wrong with a spec; see catalog.FieldErrors.
func (f Form) Validate(spec json.RawMessage) error {
	v, err := f.decode(spec)
	if err != nil {
		return err
	}
	return catalog.Validate(v.Interface(), spec)
}

// decode returns a pointer to a struct of Type.
func (f Form) decode(spec json.RawMessage) (reflect.Value, error) {
	v, d := reflect.New(f.Type), json.NewDecoder(bytes.NewReader(spec))
	d.DisallowUnknownFields()
	if err := d.Decode(v.Interface()); err != nil {
		return v, fmt.Errorf("%s: %w", f.Kind, err)
	}
	return v, nil
}

// Full returns a spec with all defaults filled in, and the resource's Ref. Two specs are equivalent if their full forms are equal. An
// unknown field is an error, so that it isn't silently dropped.
func (f Form) Full(spec json.RawMessage) (json.RawMessage, Ref, error) {
	v, err := f.decode(spec)
	if err != nil {
		return nil, Ref{}, err
	}
	full, ref := f.read(v.Elem().Interface())
	out, err := json.Marshal(full)
	if err != nil {
		return nil, Ref{}, fmt.Errorf("%s: %w", f.Kind, err)
	}
	return out, Ref{Kind: f.Kind, Parts: ref}, nil
}

// Ref returns the Ref of the resource with the given spec, which must be a value of Type.
func (f Form) Ref(spec any) Ref {
	_, parts := f.read(spec)
	return Ref{Kind: f.Kind, Parts: parts}
}

func formOf[S any](labels []string, read func(S) (S, []string)) *Form {
	return &Form{Type: reflect.TypeFor[S](), Labels: labels, read: func(spec any) (any, []string) {
		s, _ := spec.(S)
		return read(s)
	}}
}

// named is the form of a kind whose specs have a name, no namespace and no defaults.
func named[S any](name func(S) string) *Form {
	return formOf([]string{"name"}, func(s S) (S, []string) { return s, []string{name(s)} })
}

// namespaced is the form of a kind whose specs have a namespace and a name, and no other defaults.
func namespaced[S interface{ Ref() catalog.Name }](namespace func(*S) *string) *Form {
	return formOf([]string{"name"}, func(s S) (S, []string) {
		ref := s.Ref()
		*namespace(&s) = ref.Namespace
		return s, []string{ref.Namespace, ref.Name}
	})
}

func egressForm() *Form {
	return formOf([]string{"name"}, func(e catalog.Egress) (catalog.Egress, []string) { return e.WithDefaults(), []string{e.Name} })
}

func namespaceForm() *Form {
	return formOf([]string{"name"}, func(n catalog.Namespace) (catalog.Namespace, []string) {
		if o := n.Observe; o != nil {
			n.Observe = &catalog.Observation{Until: o.Until.UTC(), Reason: o.Reason}
		}
		return n, []string{n.Name}
	})
}

func providerForm() *Form {
	return formOf([]string{"name"}, func(p intentions.JWTProvider) (intentions.JWTProvider, []string) {
		return p.WithDefaults(), []string{p.Name}
	})
}

func serviceForm() *Form {
	f := formOf([]string{"name"}, func(s catalog.Service) (catalog.Service, []string) {
		return s.WithDefaults(), []string{s.Ref().Namespace, s.Name}
	})
	f.Elements = map[string]string{"port": "ports"}
	return f
}

func intentionForm() *Form {
	return formOf([]string{"source", "destination"}, func(i intentions.Intention) (intentions.Intention, []string) {
		key, err := i.Key()
		if err != nil {
			return i, IntentionRef(key).Parts // a valid intention has a key
		}
		i.Source, i.Destination = key.SourceString(), key.DestinationString()
		if i.Mode == "" {
			i.Mode = intentions.ModeEnforce
		}
		if i.Expires != nil {
			utc := i.Expires.UTC()
			i.Expires = &utc
		}
		i.Temporary = slices.Clone(i.Temporary)
		for n := range i.Temporary {
			i.Temporary[n].Expires = i.Temporary[n].Expires.UTC()
		}
		return i, IntentionRef(key).Parts
	})
}

// servicePolicyForm fills in no defaults, because an unset setting is inherited, which differs from setting it to its default.
func servicePolicyForm() *Form {
	f := namespaced(func(p *traffic.ServicePolicy) *string { return &p.Namespace })
	f.Elements = map[string]string{"port": "ports", "role": "roles", "subset_rule": "subset_rules"}
	return f
}
