package manifest

import (
	"encoding/json/jsontext"
	"reflect"
	"regexp"
	"strconv"
	"strings"
)

var decimalDigits = regexp.MustCompile(`^[0-9]+$`)

// CanonicalJSON rewrites the ports and protocols of a JSON value of the given type, as Load does, and reports whether
// there were any to rewrite. DecodeConfig accepts only the canonical spellings, so that its callers can store its input.
func CanonicalJSON(data []byte, of reflect.Type) (canonical []byte, changed bool) {
	p := &problems{file: "value.json"}

	format, text := formatOf(p, data)
	if format != formatJSON {
		return data, false
	}

	root := readJSON(p, text)
	if root == nil || p.err() != nil || !root.canonicalize(of, "") {
		return data, false
	}

	return root.appendJSON(nil), true
}

func (d *document) canonicalize(of reflect.Type) {
	if d.root.canonicalize(of, "") {
		d.json = d.root.appendJSON(nil)
	}
}

// canonicalize rewrites the alternative spellings that can mean only one thing: a protocol in any letter case, and a quoted
// decimal port. n is the value at pointer in a document of type root. It reports whether anything changed.
//
// The field's Go type decides, not its name, so a label called "protocol" and a port name such as "8080" are left alone.
func (n *node) canonicalize(root reflect.Type, pointer jsontext.Pointer) bool {
	if n.kind == nodeString {
		return n.canonicalizeString(root, pointer)
	}

	changed := false
	for i, item := range n.items {
		token := strconv.Itoa(i)
		if n.kind == nodeObject {
			token = n.names[i]
		}

		if item.canonicalize(root, pointer.AppendToken(token)) {
			changed = true
		}
	}

	return changed
}

func (n *node) canonicalizeString(root reflect.Type, pointer jsontext.Pointer) bool {
	lower := strings.ToLower(n.text)

	switch {
	case lower != n.text && isProtocol(typeAt(root, pointer)):
		n.text = lower
	case decimalDigits.MatchString(n.text) && isPort(typeAt(root, pointer)):
		n.kind, n.text = nodeNumber, TrimLeadingZeros(n.text)
	default:
		return false
	}

	return true
}

// isProtocol matches catalog.Protocol and gateway.Protocol. It goes by name, because this package doesn't import resource kinds.
func isProtocol(t reflect.Type) bool {
	return t != nil && t.Kind() == reflect.String && t.Name() == "Protocol"
}

// isPort reports whether t holds a port number. Files use uint16 for nothing else.
func isPort(t reflect.Type) bool { return t != nil && t.Kind() == reflect.Uint16 }
