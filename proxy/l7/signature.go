package l7

import (
	"bytes"
	"net/url"
	"strings"

	"github.com/meshd/meshd/proxy/http1"
)

// Signs reports whether the request has a signature that lists a header for which is returns true. Changing that header would
// invalidate the signature. Signs understands AWS Signature Version 4 and its relatives, in Authorization or in a presigned URL,
// and HTTP message signatures (RFC 9421 and its drafts). It verifies nothing, so access control must not depend on it.
func (h *Head) Signs(is func(name []byte) bool) bool {
	for i := range h.Fields {
		f := &h.Fields[i]
		hasList := f.ID == http1.Authorization && bytes.Contains(f.Value, []byte("eaders=")) || // SignedHeaders or headers
			http1.EqualFold(f.Name, "signature-input") || http1.EqualFold(f.Name, "signature")
		if hasList && listsHeader(f.Value, is) {
			return true
		}
	}
	_, list, presigned := strings.Cut(view(h.RawQuery), "-SignedHeaders=")
	if !presigned {
		return false
	}
	list, _, _ = strings.Cut(list, "&")
	list, _ = url.QueryUnescape(list)
	return listsHeader([]byte(list), is)
}

func listsHeader(list []byte, is func(name []byte) bool) bool {
	for word := range bytes.FieldsFuncSeq(list, func(r rune) bool { return strings.ContainsRune(` ",;=&`, r) }) {
		if is(word) {
			return true
		}
	}
	return false
}
