package consul

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"strings"
)

// A Difference is a way in which callers of the mesh could see something other than they did in Consul. It prevents
// an import from matching until a user accepts its name.
type Difference struct {
	// Kind is a fixed term for this type of difference, such as "missing-check". Users store names, so never rename it.
	Kind string
	// Subject identifies what differs by Consul's own names, such as "vm-1/web-1/http". It must not depend on a
	// file's name or a position in a list. With Object.Differ, it defaults to the setting's own location.
	Subject string
	// Value is the settings that cause the difference, as anything that encoding/json can encode. The name has only
	// its digest, so that an accepted name doesn't cover other settings later. Omit whatever changes by itself.
	Value any
	// Text says what differs, and Remedy what a user can do about it. Neither may quote a secret.
	Text, Remedy string
	// Unsafe is set if the mesh could admit other callers, or send calls to other destinations, than Consul does.
	// The importer then writes no output until a user accepts the difference.
	Unsafe bool
}

// Name returns the name by which a user accepts the difference, such as "missing-check:vm-1/web-1/http@5d41402a". It
// needs no quoting in a shell, and doesn't depend on the wording of Text or Remedy.
func (d Difference) Name() string {
	subject := strings.Map(func(r rune) rune {
		isAlphanumeric := r >= 'a' && r <= 'z' || r >= 'A' && r <= 'Z' || r >= '0' && r <= '9'
		if isAlphanumeric || strings.ContainsRune("-_./:", r) {
			return r
		}

		return '_'
	}, d.Subject)

	identity, err := json.Marshal([]any{d.Subject, d.Value})
	if err != nil { // HCL can express infinite numbers
		identity = fmt.Append(nil, d.Subject, d.Value)
	}

	digest := sha256.Sum256(identity)

	return fmt.Sprintf("%s:%s@%x", d.Kind, subject, digest[:4])
}

// Differ records a difference at a field, or at the object if name is empty. It marks an unread field as read. If
// d.Value is nil, the field's value is used.
func (o Object) Differ(name string, d Difference) {
	key := o.spelling(name)
	if _, read := o.doc.read[o.at(key)]; !read && name != "" {
		o.Skip(name)
	}

	if d.Value == nil {
		d.Value = o.fields[key]
	}

	o.note(name, Note{Text: d.Text, Difference: &d})
}
