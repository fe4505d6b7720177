package l7

import (
	"bytes"

	"github.com/meshd/meshd/proxy/http1"
)

// The functions of this file are for fields and answers that come from neither end of an exchange: from an authorizer or a filter.

// Reserved reports whether a field belongs to a connection or to the mesh, or an application may take it for one that does.
func Reserved(name []byte) bool {
	id := http1.Lookalike(name)
	return http1.HopByHop(id) || id == http1.MeshHeader || id == http1.ForwardedClientCert
}

// ValidValue reports whether every version of HTTP can carry the value of a field.
func ValidValue(value []byte) bool {
	return http1.ValidValue(value) && len(bytes.Trim(value, " \t")) == len(value)
}

// SameVariable reports whether two names of fields are the same for CGI and its successors, which can't tell "_" from "-".
func SameVariable(a, b []byte) bool {
	if len(a) != len(b) {
		return false
	}
	plain := func(c byte) byte {
		switch {
		case c == '_':
			return '-'
		case 'A' <= c && c <= 'Z':
			return c | 0x20
		}
		return c
	}
	for i := range a {
		if plain(a[i]) != plain(b[i]) {
			return false
		}
	}
	return true
}

// Verbatim reports whether the response for the reason is somebody else's, which gateways pass on as it is.
func (r Reason) Verbatim() bool { return r == AuthzDenied || r == FilterRefused }

// Verbatim returns the error for such a reason. A status that is no final one becomes that of the reason.
func Verbatim(reason Reason, status int, fields http1.Fields, body []byte) *Error {
	if status < 200 || status > 599 {
		status = reason.Status()
	}
	const permissionDenied, exhausted, unavailable, unauthenticated = 7, 8, 14, 16
	code := permissionDenied
	switch status {
	case 401:
		code = unauthenticated
	case 413, 429:
		code = exhausted
	case 502, 503, 504:
		code = unavailable
	}
	return &Error{Reason: reason, Status: status, GRPC: code, Fields: fields, Body: body}
}

// addForeign adds the fields of an error. They replace the content type, except for gRPC, whose own fields stay.
func (r *errorResponse) addForeign(ex *Exchange, err *Error) {
	for _, f := range err.Fields {
		switch {
		case ex.grpc && (f.ID == http1.ContentType || len(f.Name) > 5 && http1.EqualFold(f.Name[:5], "grpc-")):
		case f.ID == http1.ContentType:
			r.head.Fields.Set(f.Name, f.Value)
		default:
			r.head.Fields = append(r.head.Fields, f)
		}
	}
}
