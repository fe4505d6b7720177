package hpack

import (
	"bytes"

	"github.com/meshd/meshd/proxy/http1"
)

// Pseudo is one of the pseudo-header fields of HTTP/2.
type Pseudo uint8

// The pseudo-header fields of RFC 9113 section 8.3 and RFC 8441. The zero value is a
// regular field; PseudoUnknown is any other name that starts with a colon.
const (
	NotPseudo Pseudo = iota
	Method
	Path
	Scheme
	Authority
	Status
	Protocol
	PseudoUnknown
)

// Flaw is what makes a field malformed (RFC 9113 section 8.2.1). It concerns
// the message that the field belongs to, not the compression.
type Flaw uint8

// The flaws; the zero value is none.
const (
	NoFlaw     Flaw = iota
	BadName         // empty, upper case, or not a token
	BadValue        // a control byte, or white space at an end of a pseudo-header field
	Underscore      // the name has an underscore; nothing else is wrong
)

// Field is one decoded field line.
type Field struct {
	// Field holds the name as sent (including names such as ":path"). Sensitive is set if the field was marked never indexed.
	http1.Field

	Pseudo Pseudo
	Flaw   Flaw
}

// set overwrites all of f. It trims leading and trailing whitespace from the value, which HTTP/2 forbids and HTTP/1 ignores.
func (f *Field) set(name, value []byte, m meta) {
	if n := len(value); n > 0 && (blank(value[0]) || blank(value[n-1])) && m.pseudo == NotPseudo {
		value = bytes.Trim(value, " \t")
	}
	f.Name, f.Value, f.Sensitive = name, value, false
	f.ID, f.Pseudo, f.Flaw = m.id, m.pseudo, m.flaw
}

// AppendTo appends the field to a list. It copies member by member, because a wider copy would stall until the decoder's stores finish.
func (f *Field) AppendTo(fields http1.Fields) http1.Fields {
	fields = append(fields, http1.Field{})
	last := &fields[len(fields)-1]
	last.Name, last.Value, last.ID, last.Sensitive = f.Name, f.Value, f.ID, f.Sensitive

	return fields
}

// overhead is what RFC 7541 section 4.1 adds to each entry.
const overhead = 32

// meta is the result of validating a name and a value. Table entries cache it.
type meta struct {
	id     http1.Known
	pseudo Pseudo
	flaw   Flaw
}

// describe validates a name that is not in either table.
func describe(name []byte) meta {
	if len(name) == 0 {
		return meta{flaw: BadName}
	}
	if name[0] == ':' {
		return meta{pseudo: pseudoOf(name)}
	}
	m := meta{id: http1.Lookup(name)}
	for _, c := range name {
		switch nameClass[c] {
		case 0:
			m.flaw = BadName
			return m
		case 2:
			m.flaw = Underscore
		}
	}
	return m
}

func pseudoOf(name []byte) Pseudo {
	for p := Method; p < PseudoUnknown; p++ {
		if string(name) == pseudoNames[p] {
			return p
		}
	}
	return PseudoUnknown
}

// withValue records any flaw in the value. BadName takes precedence.
func (m meta) withValue(value []byte) meta {
	n := len(value)
	padded := m.pseudo != NotPseudo && n > 0 && (blank(value[0]) || blank(value[n-1]))
	if m.flaw != BadName && (padded || !http1.ValidValue(value)) {
		m.flaw = BadValue
	}
	return m
}

var pseudoNames = [PseudoUnknown]string{
	Method: ":method", Path: ":path", Scheme: ":scheme",
	Authority: ":authority", Status: ":status", Protocol: ":protocol",
}

// nameClass is 1 for bytes allowed in a lowercase token, 2 for the underscore, and 0 for all others.
var nameClass = nameClasses()

func nameClasses() (t [256]uint8) {
	for c := byte('a'); c <= 'z'; c++ {
		t[c] = 1
	}
	for c := byte('0'); c <= '9'; c++ {
		t[c] = 1
	}
	for _, c := range []byte("!#$%&'*+-.^`|~") {
		t[c] = 1
	}
	t['_'] = 2
	return t
}

func blank(c byte) bool { return c == ' ' || c == '\t' }
