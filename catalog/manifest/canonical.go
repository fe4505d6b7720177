package manifest

import (
	"reflect"
	"regexp"
	"strings"

	"github.com/meshd/meshd/catalog"
)

var (
	decimalInteger = regexp.MustCompile(`^-?[0-9]+$`)
	decimalNumber  = regexp.MustCompile(`^-?[0-9]+(\.[0-9]+)?$`)

	// quotedField matches the string fields in which a number would be misread. It would be the name of a port instead of
	// its number, and tools that generate JSON from YAML turn the file mode 0660 into 432.
	quotedField = regexp.MustCompile(`(^|_)(ports?|mode)$`)

	// The claims of GitHub Actions and GitLab that are counters or switches, so that 74 and true can have only one spelling.
	// Other IDs, such as an AWS account's, can have leading zeros.
	integerClaim = regexp.MustCompile(`^(job_)?(actor|namespace|project|repository|repository_owner|runner|user)_id$`)
	booleanClaim = regexp.MustCompile(`^(environment|ref)_protected$`)
)

// CanonicalJSON rewrites the alternative spellings in a JSON value of the given type, as Load does, and reports whether
// there were any. DecodeJSON accepts only the canonical spellings, so that its callers can store its input.
func CanonicalJSON(data []byte, of reflect.Type) (canonical []byte, changed bool) {
	p := &problems{file: "value.json"}

	format, text := formatOf(p, data)
	if format != formatJSON {
		return data, false
	}

	root := readJSON(p, text)
	if root == nil || p.err() != nil || !root.canonicalizeDocument(of) {
		return data, false
	}

	return root.appendJSON(nil), true
}

func (d *document) canonicalize(of reflect.Type) {
	if d.root.canonicalizeDocument(of) {
		d.json = d.root.appendJSON(nil)
	}
}

// canonicalizeDocument rewrites the spellings that can mean only one thing, and reports whether there were any.
func (n *node) canonicalizeDocument(of reflect.Type) bool {
	split := isNamespaced(of) && n.splitName()

	return n.canonicalize(of, fieldRules{}) || split
}

// isNamespaced reports whether a namespace is part of the name of a type's values. A join rule's namespace isn't.
func isNamespaced(t reflect.Type) bool {
	return t.Implements(reflect.TypeFor[interface{ Ref() catalog.Name }]()) &&
		t.Kind() == reflect.Struct && fieldType(t, "namespace") != nil
}

// splitName moves the namespace of a name such as "shop/api" to its own field. It leaves a conflict to validation.
func (n *node) splitName() bool {
	name := n.get("name")
	if name == nil || name.kind != nodeString || strings.Count(name.text, "/") != 1 {
		return false
	}

	namespace, local, _ := strings.Cut(name.text, "/")

	switch written := n.get("namespace"); {
	case catalog.CheckLabel(namespace) != nil:
		return false
	case written == nil:
		n.set("namespace", &node{kind: nodeString, line: name.line, text: namespace})
	case written.text != namespace:
		return false
	}

	name.text = local

	return true
}

// fieldRules are what a struct field says about its scalars, including those in its lists and maps.
type fieldRules struct {
	// keyword is set by the tag `keyword:"lower"`, for a field that takes only fixed lowercase words.
	keyword bool
	// quoted is set if the field doesn't accept a number as a string.
	quoted bool
	// inMap is set for the values of a map, such as labels or claims.
	inMap bool
	// claims is set for a join rule's match, and claim is then the name of the current entry.
	claims bool
	claim  string
}

// canonicalize rewrites the scalars under n, which is a value of type t. The Go type decides, so a label that happens to
// be called "protocol" is left alone.
func (n *node) canonicalize(t reflect.Type, rules fieldRules) (changed bool) {
	for t.Kind() == reflect.Pointer {
		t = t.Elem()
	}

	switch {
	case isText(t): // such as a duration, whose number would lack a unit
		return false
	case t.Kind() == reflect.Struct:
		for _, f := range reflect.VisibleFields(t) {
			name := fieldName(f)
			if value := n.get(name); value != nil && name != "" {
				own := fieldRules{keyword: f.Tag.Get("keyword") == "lower", quoted: quotedField.MatchString(name), claims: name == "match"}
				changed = value.canonicalize(f.Type, own) || changed
			}
		}
	case t.Kind() == reflect.Slice && t.Elem().Kind() == reflect.Uint8: // raw JSON has no type to go by
		return false
	case t.Kind() == reflect.Slice, t.Kind() == reflect.Map:
		rules.inMap = rules.inMap || t.Kind() == reflect.Map
		for i, item := range n.items {
			if rules.claims && n.kind == nodeObject {
				rules.claim = n.names[i]
			}

			changed = item.canonicalize(t.Elem(), rules) || changed
		}
	default:
		kind, text := n.scalarAs(t, rules)
		changed = kind != n.kind || text != n.text
		n.kind, n.text = kind, text
	}

	return changed
}

// scalarAs returns the canonical form of n as a value of a scalar type, or its current form if that would be a guess.
func (n *node) scalarAs(t reflect.Type, rules fieldRules) (nodeKind, string) {
	if t.Kind() == reflect.String {
		switch {
		case n.kind == nodeString && rules.keyword:
			return nodeString, strings.ToLower(n.text)
		case n.isExactText(rules):
			return nodeString, n.text
		}
	} else if n.kind == nodeString {
		switch lower := strings.ToLower(n.text); {
		case t.Kind() == reflect.Bool && (lower == "true" || lower == "false"):
			return nodeBool, lower
		case isInt(t) && decimalInteger.MatchString(n.text), t.Kind() == reflect.Float64 && decimalNumber.MatchString(n.text):
			whole, _, _ := strings.Cut(n.text, ".")
			return nodeNumber, TrimLeadingZeros(whole) + n.text[len(whole):]
		}
	}

	return n.kind, n.text
}

// isExactText reports whether n is a number or a boolean that stands for exactly one string. 1.10 and 007 don't, because
// other tools read them as 1.1 and 7. A keyword such as the TLS version 1.2 is safe, because it must be in a fixed list.
func (n *node) isExactText(rules fieldRules) bool {
	switch {
	case n.kind == nodeBool: // outside a map, as in external = true, the user has mistaken the field for a switch
		return n.verbatim && rules.inMap || booleanClaim.MatchString(rules.claim)
	case n.kind != nodeNumber || rules.quoted:
		return false
	default:
		return rules.keyword || decimalInteger.MatchString(n.text) && (n.verbatim || integerClaim.MatchString(rules.claim))
	}
}
