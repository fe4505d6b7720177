package l7

import (
	"cmp"
	"slices"
	"strconv"

	"github.com/meshd/meshd/proxy/http1"
)

// FieldPublicErrorID is FieldErrorID for a client outside the mesh.
const FieldPublicErrorID = "X-Error-Id"

var publicTexts = map[int]string{
	400: "Bad Request", 401: "Unauthorized", 403: "Forbidden", 404: "Not Found", 405: "Method Not Allowed", 408: "Request Timeout",
	413: "Content Too Large", 414: "URI Too Long", 429: "Too Many Requests", 431: "Request Header Fields Too Large",
	501: "Not Implemented", 502: "Bad Gateway", 503: "Service Unavailable", 504: "Gateway Timeout",
}

// AppendPublicError appends the error text for a client outside the mesh, which reveals only the status and the ID.
func AppendPublicError(dst []byte, status int, id []byte) []byte {
	status = cmp.Or(status, Internal.Status())
	dst = append(append(strconv.AppendInt(dst, int64(status), 10), ' '), cmp.Or(publicTexts[status], "Error")...)
	if len(id) == 0 { // Envoy's errors have no ID
		return dst
	}
	return append(append(append(dst, " (id:"...), id...), ')')
}

func (ex *Exchange) isPublic() bool { return ex.Public || ex.Conn != nil && ex.Conn.Public }

// hideMeshDetails replaces the mesh's fields with FieldPublicErrorID.
func (r *errorResponse) hideMeshDetails() {
	r.head.Fields = slices.DeleteFunc(r.head.Fields, func(f http1.Field) bool { return f.ID == http1.MeshHeader })
	r.head.Fields.Add([]byte(FieldPublicErrorID), r.id[:])
}
